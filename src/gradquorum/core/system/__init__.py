"""Threads, clocks and shared memory: the operating system as this library uses it."""
