"""The sparse accumulator of `gradquorum.tensorflow` vs. the one that it replaces."""
