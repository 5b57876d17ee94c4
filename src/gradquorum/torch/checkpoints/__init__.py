"""A model and its optimizers in a checkpoint folder: the tables piece by piece, and the rest as one file."""
