"""The *steppers*, each of which implements the `step` of one optimizer.

Our optimizers create a stepper for each step. So do PyTorch's, under `enable`.
"""
