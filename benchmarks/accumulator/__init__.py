"""The benchmarks of the accumulator alone, with the gradients and the rivals that they share."""
