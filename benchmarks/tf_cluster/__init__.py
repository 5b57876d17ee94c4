"""`SyncReplicasOptimizer` on a TensorFlow parameter server."""
