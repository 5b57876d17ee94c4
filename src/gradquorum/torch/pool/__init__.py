"""`WorkerPool` for PyTorch: the chief's side of a loop is in `chief.py`, and a worker's in `worker.py`."""
