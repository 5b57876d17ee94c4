"""The code for a `WorkerPool` on one machine. Such a pool keeps parameters and gradients in shared memory."""
