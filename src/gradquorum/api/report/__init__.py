"""The HTML report of a training run. This package is imported only when `save_report` is called.

Each step of the chief has up to three *phases*: "wait" for a quorum, "merge" (average) the gradients, and "update" the
parameters.
"""
