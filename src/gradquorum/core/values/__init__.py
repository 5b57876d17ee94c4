"""The values that calls return: receipts and gradients."""
