"""A model and its optimizers in a checkpoint folder, which is written and read piece by piece."""
