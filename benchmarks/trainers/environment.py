"""A separate virtual environment for the libraries. Some import TensorFlow if it is installed, which skews results."""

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
"""RecBole is installed without its dependencies. They include a Ray of 2023, which only its tuner needs."""


def prepare() -> None:
    """Create the environment unless it is up to date, and link this interpreter's gradquorum into it."""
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
    """Symlink the installed gradquorum, editable or not. This avoids a second build, which could become outdated."""
    packages = Path(sysconfig.get_path("purelib", "venv", {"base": FOLDER}))
    for link in packages.glob("*gradquorum*"):
        link.unlink()
    for path in Path(importlib.metadata.distribution("gradquorum").locate_file("")).glob("*gradquorum*"):
        (packages / path.name).symlink_to(path)
