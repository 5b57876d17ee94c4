"""Whole rounds with real workers: threads, processes on a server, and actors on Ray."""
