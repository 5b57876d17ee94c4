"""The HTML report of a run, which `save_report` writes. Nothing here is loaded before that."""
