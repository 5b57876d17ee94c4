"""Whole training steps of two models in PyTorch, with gradquorum and with what one would use instead."""
