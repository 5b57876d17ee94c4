"""A pool on one machine."""
