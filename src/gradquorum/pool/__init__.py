"""A pool of workers to which a chief hands batches out. It knows nothing of any framework."""
