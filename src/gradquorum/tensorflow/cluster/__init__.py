"""The accumulators and the optimizer for TensorFlow's parameter servers.

Everything here is built from TensorFlow's built-in operations. So a parameter server does not need gradquorum
installed, and a graph can be exported.

A *ticket* is the unique id of one step of a worker. The *gate* is a stock accumulator that counts tickets, and drops
those of earlier rounds. The *heartbeat* is a counter that the chief increments every second.

* `checks`, `rows`: validate and coalesce gradients.
* `kernels`: TensorFlow's own accumulators.
* `backends`: our sparse and dense accumulators, which wrap TensorFlow's.
* `staging`, `protocol`: the graph of `SyncReplicasOptimizer`.
* `chief`: the background threads of the chief.
* `chief_monitor`: lets a blocked worker find out whether the chief is alive.
* `replica`: combines the optimizer's parts, and defines its session hooks.
"""
