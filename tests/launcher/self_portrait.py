"""A script that prints what it can see of its process, after importing the module that $IMPORTS names."""

import gc
import json
import locale
import logging
import multiprocessing
import os
import signal
import sys
import threading
import traceback
import warnings

imported = __import__(os.environ.get("IMPORTS", "os"))
portrait = {
    "argv": [sys.argv, sys.orig_argv],
    "main": [__name__, globals().get("__file__"), __package__, __spec__ and __spec__.name, sorted(globals())],
    "loaders": [type(one).__name__ for one in (__loader__, imported.__loader__, imported.__spec__.loader)],
    "stack": traceback.format_stack(),
    "python": [sys.executable, sys.prefix, str(sys.flags), sys.getrecursionlimit(), gc.isenabled()],
    "path": [sys.path, os.getcwd()],
    "sitecustomize": repr(sys.modules.get("sitecustomize")),
    "streams": [(one.encoding, one.errors, one.line_buffering) for one in (sys.stdin, sys.stdout, sys.stderr)],
    "input": sys.stdin.read(),
    "locale": locale.setlocale(locale.LC_CTYPE),
    "hooks": [repr(one) for one in (sys.excepthook, sys.unraisablehook, sys.getprofile(), __import__)],
    "tracer": repr(type(sys.gettrace())),  # Under `make coverage`, each process has its own instance.
    "signals": {int(number): repr(signal.getsignal(number)) for number in signal.valid_signals()},
    "threads": threading.active_count(),
    "start method": multiprocessing.get_start_method(allow_none=True),
    "warnings": repr(warnings.filters),
    "logging": [logging.root.level, len(logging.root.handlers)],
    "environment": dict(os.environ),
    "modules": sorted(sys.modules),
}
if sys.platform != "win32":
    portrait["parent"] = os.getppid()
    portrait["group"] = os.getpgrp()
    portrait["descriptors"] = sorted(os.listdir("/dev/fd"))
    portrait["blocked signals"] = sorted(signal.pthread_sigmask(signal.SIG_BLOCK, []))
print(json.dumps(portrait))
