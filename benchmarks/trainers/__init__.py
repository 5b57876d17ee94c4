"""Whole trainings in other libraries' own loops, which know nothing of gradquorum."""
