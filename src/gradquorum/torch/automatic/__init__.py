"""The implementation of `gradquorum.torch.enable`: faster optimizer steps for unmodified programs.

To *adopt* a table is to sparsify it automatically. To *release* a table is to turn its weight back into a plain
`nn.Parameter`. A table that gains nothing from being sparsified is *paused*: it is released for a while.
"""
