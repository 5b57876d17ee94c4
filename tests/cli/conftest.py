import sys

NEED_A_SERVER = ["test_bench.py", "test_demo_processes.py", "test_memory.py", "test_serve*.py", "test_top*.py"]
collect_ignore_glob = [] if sys.platform == "linux" else NEED_A_SERVER
