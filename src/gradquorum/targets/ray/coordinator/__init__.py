"""The coordinator: the Ray actor that runs an accumulator's logic. Other actors store the gradients' values."""
