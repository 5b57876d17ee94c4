"""Replicas that read their weights from `gradquorum.Parameters`."""

from gradquorum.torch.replicas.replica import fetch, make_replica

__all__ = ["fetch", "make_replica"]
