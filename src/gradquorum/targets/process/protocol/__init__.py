"""The wire protocol between a server and its clients."""
