"""Applies from worker processes."""
