"""`WorkerPool` for PyTorch.

A *placement* lives in the chief, and keeps the model's parameters where the workers can read them: in shared memory
(`local`), or on Ray (`ray`). Its counterpart in each worker is a *link*. `loss_of` is the user's loss function. The
docstring of `gradquorum.pool` defines the other terms.
"""
