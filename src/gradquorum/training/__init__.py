"""`SyncReplicas`: synchronous training in which each step waits only for the fastest N of M workers."""

from gradquorum.training.sync_replicas import SyncReplicas

__all__ = ["SyncReplicas"]
