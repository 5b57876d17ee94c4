"""Faster steps for programs that do not know of us."""
