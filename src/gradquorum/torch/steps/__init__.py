"""The implementation of each optimizer's step.

Our optimizers use this code. So do PyTorch's, under `gradquorum run` or after `gradquorum.torch.enable()`.
"""
