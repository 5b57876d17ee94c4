"""Whole training steps on a Ray cluster of three hosts or one, beside one bare actor and an all-reduce with Gloo."""
