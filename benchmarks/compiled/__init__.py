"""Plain PyTorch programs whose models are compiled into one graph."""
