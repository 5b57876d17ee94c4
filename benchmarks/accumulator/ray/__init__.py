"""Applies from Ray actors."""
