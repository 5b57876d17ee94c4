"""The wire protocol between the server that hosts accumulators and its client processes."""
