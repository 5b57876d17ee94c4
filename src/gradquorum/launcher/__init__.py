"""`gradquorum run`, which starts a program and reaches all its Pythons through the environment.

    command.py     reads the options, and sets the environment
    program.py     finds the program, and becomes it or waits for it
    startup/       goes on the `PYTHONPATH`; each Python then calls `enable` once it has imported PyTorch
    notes.py       what the processes tell each other, so that one line can say why nothing got faster

It imports neither NumPy nor any other package, because its imports delay the program.
"""
