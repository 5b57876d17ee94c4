"""The client side of the process target."""
