"""The client side of the Ray target: it runs in the workers and the taker."""
