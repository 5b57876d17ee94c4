"""Tensor subclasses for weights and gradients. ``docs/internals.md`` has an overview.

While a table's updates are deferred, some rows in its memory are out of date. The *backlog* records the steps that
those rows have missed. To *flush* is to apply the backlog, which brings every row up to date.
"""
