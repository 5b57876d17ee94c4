"""The tensor subclasses. ``docs/internals.md`` has a table of them."""
