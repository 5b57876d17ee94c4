"""Imports the example programs, which find each other in their own folder."""

import importlib
import sys
from pathlib import Path

FOLDER = Path(__file__).parents[1] / "examples"


def import_example(name):
    """Import an example. Its folder stays in `sys.path`, so that the workers of a pool can import it too."""
    if str(FOLDER) not in sys.path:
        sys.path.append(str(FOLDER))
    return importlib.import_module(f"examples.{name}")
