"""Replicas that read their weights from `gradquorum.Parameters`."""
