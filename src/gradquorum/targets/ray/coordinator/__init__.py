"""The coordinator actor, which hosts the round."""
