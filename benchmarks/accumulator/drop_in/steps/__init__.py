"""Whole training steps in one session, with our classes and with the ones that they replace."""
