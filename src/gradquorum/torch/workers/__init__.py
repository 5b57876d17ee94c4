"""The accumulator and its workers in PyTorch. This half builds on the optimizers, which import nothing from it."""
