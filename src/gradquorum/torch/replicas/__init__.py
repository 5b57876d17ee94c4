"""Copies of a model that read their weights from `gradquorum.Parameters`, our parameter server."""

from gradquorum.torch.replicas.replica import fetch, make_replica

__all__ = ["fetch", "make_replica"]
