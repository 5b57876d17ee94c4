"""Weights whose rows are stored outside PyTorch. Keyed, sharded and shared tables build on these."""
