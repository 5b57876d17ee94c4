import sys

collect_ignore_glob = [] if sys.platform == "linux" else ["*"]  # worker processes need Linux
