"""The implementation of `gradquorum.torch.enable`: faster optimizer steps for unmodified programs."""
