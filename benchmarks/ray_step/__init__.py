"""The towers' training step on Ray, with `gq.Parameters` and with one bare actor."""
