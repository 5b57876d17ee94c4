"""The result types of `apply_grad` and `take_grad`, and helpers for norms and strings."""
