"""The client of the server that shares accumulators between the processes of one machine."""
