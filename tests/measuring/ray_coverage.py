"""Plugin of coverage.py that makes Ray's workers save their data as they go, because Ray ends them by killing them.

`make coverage` copies this file into the environment, where every process can import it.
"""

import os
import sys
import threading
import time

import coverage


def keep_saving():
    while True:
        time.sleep(0.5)
        if measurement := coverage.Coverage.current():
            measurement.get_data()  # This writes what is new to the data file.


def start_saving():
    threading.Thread(target=keep_saving, daemon=True).start()


def coverage_init(registry, options):
    if any(argument.endswith("default_worker.py") for argument in sys.orig_argv):
        start_saving()
    elif "ray" in sys.argv and sys.argv[0].endswith("fork_server.py"):
        os.register_at_fork(after_in_child=start_saving)
