"""The code for a `WorkerPool` on one machine. Such a pool keeps parameters and gradients in shared memory.

Each slot has its own region of shared memory. A worker writes the batch's gradients there, and the chief sums the
slots. In this package, the *members* are the parameters that are summed this way: the tables and the large dense
parameters. A worker sends all other gradients in its reply to the chief.
"""
