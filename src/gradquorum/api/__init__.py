"""The documented classes and functions: they validate their input and pass it to a target."""
