"""Models that compute with the values of `Parameters`."""

from gradquorum.torch.replicas.replica import fetch, make_replica

__all__ = ["fetch", "make_replica"]
