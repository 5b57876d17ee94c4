"""The towers' training step on Ray, with a pool, with `SyncReplicas` and with one bare actor."""
