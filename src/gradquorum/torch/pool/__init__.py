"""`WorkerPool` for PyTorch: the chief's side of a loop is in `work.py`, and a worker's in `job.py`."""
