"""Validation of what callers pass. Everything above it assumes good input."""
