"""A round of gradients in one process, for each shape of gradient."""
