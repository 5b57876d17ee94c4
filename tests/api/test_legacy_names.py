"""Modules that have moved are found in every way in which programs name them, and new pickles name no inner module."""

import inspect
import pickle
import subprocess
import sys
import typing

import pytest

import gradquorum as gq


@pytest.mark.parametrize(
    "program",
    [
        "from gradquorum.errors import ClosedError as found",
        "from gradquorum.errors import *; found = ClosedError",
        "from gradquorum import errors; found = errors.ClosedError",
        "import gradquorum.errors; found = gradquorum.errors.ClosedError",
        "import gradquorum; found = gradquorum.errors.ClosedError",
    ],
)
def test_old_module_is_found_by_a_program_that_names_it_first(program):
    code = f"{program}; import gradquorum; assert found is gradquorum.ClosedError"
    done = subprocess.run([sys.executable, "-W", "error", "-c", code], capture_output=True, text=True, timeout=60)
    assert (done.returncode, done.stderr) == (0, "")


def test_module_that_never_was_is_not_found():
    with pytest.raises(ModuleNotFoundError):
        import gradquorum.error  # noqa: F401
    assert not hasattr(gq, "error")


@pytest.mark.parametrize("name", [name for name in gq.__all__ if callable(getattr(gq, name))])
def test_public_name_pickles_by_its_public_path_and_its_annotations_resolve(name):
    thing = getattr(gq, name)
    assert pickle.dumps(thing, protocol=0).startswith(f"cgradquorum\n{name}\n".encode())
    assert typing.get_type_hints(thing).keys() >= inspect.get_annotations(thing).keys()
