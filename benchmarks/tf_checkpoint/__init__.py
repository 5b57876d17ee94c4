"""Saving a TensorFlow model that holds data."""
