"""The one implementation of each step, which serves our optimizers and, under `enable`, those of PyTorch."""
