"""The messages between the processes of an accumulator on Ray."""
