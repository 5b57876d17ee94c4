"""The weight of an ordinary table whose updates are sparse or deferred, also in compiled code."""
