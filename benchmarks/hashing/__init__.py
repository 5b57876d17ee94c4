"""The quality of keyed vs. hashed tables."""
