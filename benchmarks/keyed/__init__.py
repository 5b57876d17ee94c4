"""Trainings on raw ids, each in a process of its own."""
