"""`WorkerPool` for PyTorch.

The *chief* is the user's process, which runs the training loop and sends batches to the workers. Its code is in
`chief.py`, and the workers' code is in `worker.py`. The docstring of `gradquorum.pool` defines the other terms.
"""
