"""The cost of each form in which a gradient can be passed."""
