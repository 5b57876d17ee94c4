"""A virtual environment for the libraries. Beside TensorFlow some would import it, which costs time and memory."""

from __future__ import annotations

import importlib.metadata
import subprocess
import sys
import sysconfig
import tomllib
import venv
from pathlib import Path

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "build/.venv-trainers"
PYTHON = FOLDER / "bin/python"
RECBOLE = "recbole==1.2.1"
"""It is installed without its requirements, which include a Ray of 2023 that it needs only for searches."""


def prepare() -> None:
    """Make the environment unless it is up to date, and give it the gradquorum of this Python."""
    settings = tomllib.loads((ROOT / "pyproject.toml").read_text())
    ours, groups = settings["project"]["dependencies"], settings["dependency-groups"]
    wanted = repr([sys.version, ours, groups["torch"], groups["trainers"], RECBOLE])
    stamp = FOLDER / ".installed"
    if not stamp.exists() or stamp.read_text() != wanted:
        print(f"installing the trainers' libraries into {FOLDER}", flush=True)
        venv.create(FOLDER, clear=True, symlinks=True)
        install = [sys.executable, "-m", "pip", "--python", PYTHON, "install", "--quiet", "--no-compile"]
        for arguments in ["--group", "trainers", *ours], ["--no-deps", RECBOLE]:
            subprocess.run([*install, "--disable-pip-version-check", *arguments], cwd=ROOT, check=True)
        stamp.write_text(wanted)
    _link_gradquorum()


def _link_gradquorum() -> None:
    """Link to what pip has installed, editable or not. So nothing is compiled again, and nothing gets out of date."""
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": FOLDER}))
    for link in packages.glob("*gradquorum*"):
        link.unlink()
    for path in Path(importlib.metadata.distribution("gradquorum").locate_file("")).glob("*gradquorum*"):
        (packages / path.name).symlink_to(path)
