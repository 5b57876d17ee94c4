"""Network namespaces, for programs that listen on every interface, such as TensorFlow's servers."""

import os
import subprocess
from pathlib import Path

import pytest

UNSHARE = ["unshare", "--net", *(["--map-root-user"] if os.name == "posix" and os.getuid() else [])]
ONLY_LOOPBACK = [str(Path(__file__).with_name("only-loopback"))]
"""The prefix of a command that gets no network but loopback."""


def require(*command):
    """Skip the test unless a command that makes network namespaces succeeds."""
    try:
        subprocess.run(command, check=True, capture_output=True)
    except (OSError, subprocess.CalledProcessError):
        pytest.skip("needs iproute2, and the permission to make network namespaces")
