"""Python imports this as it starts under `gradquorum run`. Any version of Python must be able to read it."""

import os
import sys

try:
    if sys.hexversion >= 0x03070000:
        __import__("_gradquorum_startup")
finally:
    _folder = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != _folder]

    # The user's own module takes our place. If there is none, Python ignores the ImportError, as it always does.
    _this_module = sys.modules.pop("sitecustomize")
    __import__("sitecustomize")
