"""The client side of an accumulator on Ray. It runs in the processes that call `apply_grad` and `take_grad`."""
