"""Python imports this module at startup under `gradquorum run`.

Any Python interpreter that the user's program starts also imports this module. So use only syntax that is valid in
every Python version.
"""

import os
import sys

try:
    if sys.hexversion >= 0x03070000:
        __import__("_gradquorum_startup")
finally:
    _folder = os.path.dirname(__file__)
    sys.path[:] = [entry for entry in sys.path if entry != _folder]

    # Import the user's own `sitecustomize`, which this module hid. If there is none, Python ignores the ImportError.
    _this_module = sys.modules.pop("sitecustomize")
    __import__("sitecustomize")
