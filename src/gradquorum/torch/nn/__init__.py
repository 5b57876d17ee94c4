"""Our modules, and the functions that change the modules of an ordinary model."""
