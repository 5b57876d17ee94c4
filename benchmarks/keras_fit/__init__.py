"""Training in Keras's `model.fit`, with its optimizers and with ours."""
