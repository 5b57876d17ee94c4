"""Hands each new Python process to a fork server, if `tests.interpreters.preloading` has set up its environment."""

import os
import sys

if os.environ.get("FORK_SERVER_MODULES"):
    __import__("fork_client").run()

# The program starts as usual. If this module has hidden no other `sitecustomize`, Python ignores the ImportError.
sys.path.remove(os.path.dirname(__file__))
_this_module = sys.modules.pop("sitecustomize")
__import__("sitecustomize")
