"""The time of an epoch when workers lag, compared with waiting for all of them."""
