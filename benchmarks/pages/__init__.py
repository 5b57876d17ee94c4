"""Writes the results of the benchmarks into the README and the documentation."""
