"""The server side of the process target."""
