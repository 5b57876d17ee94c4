"""This code against the last release, on real data."""
