"""The accumulators and the optimizer for TensorFlow's parameter servers.

Everything here is built from TensorFlow's stock operations. So a server needs no gradquorum, and a graph can be
exported. The modules, lowest first:

* `placement`: which device an operation is on.
* `checks`, `rows`: the validation and the arithmetic of gradients.
* `kernels`: TensorFlow's own accumulators.
* `backends`: the two accumulators.
* `staging`, `protocol`: the graph of `SyncReplicasOptimizer`.
* `chief`: the threads that run its updates.
"""
