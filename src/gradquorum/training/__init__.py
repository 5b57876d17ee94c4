"""`SyncReplicas`: synchronous training in which each step waits only for the fastest N of M workers.

The caller of `SyncReplicas.run` is the chief. *Backup* workers are those that the quorum does not need. The argument
`group` can also be a single accumulator, which counts as a group with one member.
"""

from gradquorum.training.sync_replicas import SyncReplicas

__all__ = ["SyncReplicas"]
