"""A pool on Ray."""
