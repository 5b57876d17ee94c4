"""Installed packages are recognized by their metadata, in any directory."""

import importlib.metadata
import os
import shutil
import subprocess
import sys

import pytest

from gradquorum.pool.installed import is_user_source
from tests.interpreters import python_path
from tests.support import TIMEOUT

PROGRAM = """
import cloudpickle, gradquorum as gq

members = {"emb": gq.SparseSpec("float32", (5, 1), "SUM")}
with gq.Server() as server:
    group = gq.AccumulatorGroup(members, target=server, order="worker", max_per_worker=1)
    with group, gq.WorkerPool(group, 1) as pool:
        for step in pool.apply(lambda _: ({}, cloudpickle.__file__), [0]):
            group.discard()
            print(*step.outputs)
"""


@pytest.mark.parametrize(
    ("file", "expected"),
    [
        ("library/inner/code.py", False),
        ("single.py", False),
        ("dist-packages/unrecorded.py", False),
        ("beside.py", True),
        ("library/plugin.py", True),
        ("editable/code.py", True),
        ("my-packages/code.py", True),
    ],
)
def test_file_is_user_code_unless_it_was_installed(tmp_path, file, expected):
    for name, content in {
        "library-1.dist-info/RECORD": b"library/inner/code.py,sha256=x,1\n\nsingle.py,,\n",
        "editable-1.dist-info/RECORD": b"editable.pth,,\n",
        "editable.egg-info/SOURCES.txt": b"editable/code.py\n",
        "damaged-1.dist-info/RECORD": b"\xff",
        "bare-1.dist-info/METADATA": b"",
    }.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_bytes(content)
    assert is_user_source(str(tmp_path / file)) == expected


@pytest.mark.slow
def test_pool_does_not_warn_with_cloudpickle_outside_site_packages(tmp_path):
    installed = importlib.metadata.distribution("cloudpickle")
    for folder in {file.parts[0] for file in installed.files}:
        shutil.copytree(installed.locate_file(folder), tmp_path / folder)
    env = {**os.environ, "PYTHONPATH": python_path(tmp_path, *sys.path)}
    ended = subprocess.run([sys.executable, "-c", PROGRAM], env=env, capture_output=True, text=True, timeout=TIMEOUT)
    assert (ended.stderr, ended.stdout) == ("", f"{tmp_path}/cloudpickle/__init__.py\n")
