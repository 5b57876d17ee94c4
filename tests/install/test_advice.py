"""Nothing installs gradquorum by its bare name. It is not on PyPI, so that would fetch a stranger's package."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support import TIMEOUT

ROOT = Path(__file__).parents[2]

NAME = re.compile(r"gradquorum(?<![\w./\\-]gradquorum)(?![\w/\\-]|\.\w)")
"""The name alone, and not as a part of a path, of a wheel's name or of a module's."""
COMMAND = re.compile(
    r"(\b(pip[\d.x]*|uv|conda|mamba|poetry|pdm)\b[^\n`]*\b(install|add|download|wheel)|\buvx|\bpipx run|--with|--from)"
    r"\b(\\\n|[^\n`#;&|])*\Z"
)
PACKAGE_LIST = re.compile(r"""\b(pip|uv|packages['"]|dependencies)['"]?\s*[:=]\s*\[[^\]]*['"]\Z""")
EXTRAS_OR_VERSION = re.compile(r"\[[\w, -]+\]| ?[=~<>]= ?\d")
ADVICE = re.compile(r"""\b((re)?install|upgrade)[\s`'"]+\Z""")
SOURCE = re.compile(r"`?(\s+there)?\s+from\b")


def is_install(before, after):
    """Return whether the name between these texts is a package to fetch, or is in advice that names no source."""
    if COMMAND.search(before) or PACKAGE_LIST.search(before) or EXTRAS_OR_VERSION.match(after):
        return True
    return bool(ADVICE.search(before)) and not SOURCE.match(after)


def bare_installs(text):
    """Return the numbers of the lines that install the bare name."""
    text = text.lower()
    spans = [found.span() for found in NAME.finditer(text)]
    starts = [start for start, end in spans if is_install(text[max(0, start - 200) : start], text[end : end + 200])]
    return [text.count("\n", 0, start) + 1 for start in starts]


def test_no_tracked_file_installs_gradquorum_by_its_bare_name():
    if not (ROOT / ".git").exists() or not shutil.which("git"):
        pytest.skip("needs git and a clone")
    command = ["git", "grep", "-I", "--ignore-case", "--files-with-matches", "--null", "gradquorum"]
    listed = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True, timeout=TIMEOUT)
    names = set(listed.stdout.split("\0")[:-1]) - {Path(__file__).relative_to(ROOT).as_posix()}
    assert "README.md" in names
    texts = {name: (ROOT / name).read_text(encoding="utf-8", errors="replace") for name in sorted(names)}
    places = [f"{name}:{line}" for name, text in texts.items() for line in bare_installs(text)]
    assert not places, f"give the path of a clone, or say 'from a clone', in {', '.join(places)}"


@pytest.mark.parametrize(
    "text",
    [
        "pip install gradquorum",
        "python -m pip3 install --upgrade safetensors GradQuorum.",
        "pip install numpy \\\n  gradquorum",
        '[python, "-m", "pip", "install", "-U", "gradquorum"]',
        "uv add gradquorum",
        "uvx gradquorum doctor",
        "uv run --with gradquorum train.py",
        "It needs `gradquorum[cli,torch]`.",
        "gradquorum==0.13.0",
        'runtime_env={"pip": [\n"torch",\n"gradquorum"]}',
        "install gradquorum there",
        "upgrade\n`gradquorum`, or wait",
    ],
)
def test_bare_install_is_detected(text):
    assert bare_installs(f"first line\n{text}") == [2 + text.count("\n")]


@pytest.mark.parametrize(
    "text",
    [
        "pip install '/path/to/gradquorum[cli]'",
        "pip install gradquorum/ gradquorum-1.0-py3-none-any.whl",
        "pip install '.[cli]' && gradquorum doctor",
        "pip install .  # compiles gradquorum\ngradquorum doctor",
        "Run `pip install .`, and then `gradquorum doctor`.",
        "install gradquorum there from a clone",
    ],
)
def test_install_from_a_path_is_accepted(text):
    assert bare_installs(text) == []
