"""What a pool costs, beside one process on the same examples."""
