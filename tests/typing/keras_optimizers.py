"""A typed Keras program that clones our optimizer, checked by mypy --strict."""

from gradquorum.keras import optimizers

optimizer = optimizers.Adam()
clone = optimizer.__class__.from_config(optimizer.get_config())
