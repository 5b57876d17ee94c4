"""Serialization of a round: its state as arrays by name, and those arrays in a file."""
