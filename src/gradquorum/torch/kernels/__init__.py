"""The kernels that read and update tables, behind one interface on tensors. They hold no policy."""
