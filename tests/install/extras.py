"""Install each extra into a fresh environment, with pip's resolver and no pins, and train with it.

Usage: python -m tests.install.extras keras torch --pythons python3.11 python3.14
"""

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[2]
PIP_OPTIONS = "--quiet", "--disable-pip-version-check"

_ON_RAY = """
import runpy
from gradquorum.ray import local_cluster
with local_cluster(num_cpus=3):
    runpy.run_path("examples/ray_tasks.py")["main"]()
"""
TRAININGS = {
    "keras": (["-m", "gradquorum", "run", "--keras", "examples/keras_wordnet.py", "--plain"], "sparse updates on"),
    "tensorflow": (["examples/tensorflow_accumulation.py"], "taken and updated"),
    "jax": (["examples/jax_word_vectors.py"], "of the same topic"),
    "ray": (["-c", _ON_RAY], "step 20"),
    "torch": (["-m", "gradquorum", "run", "examples/plain_wordnet.py", "--steps", "50"], "sparse updates"),
}
"""For each extra, Python's arguments and words that the output must contain."""


def run(*command: object) -> str:
    """Run a command in the repository, and return its output."""
    words = list(map(str, command))
    done = subprocess.run(words, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode != 0:
        raise RuntimeError(f"{' '.join(words)} failed:\n{done.stdout}")
    return done.stdout


def new_environment(python: str, folder: Path) -> Path:
    """Return the interpreter of a new virtual environment."""
    run(python, "-m", "venv", folder)
    return folder / "bin" / "python"


def check(python: str, wheel: Path, extra: str) -> str:
    """Install an extra and train with it. Return the versions that pip chose."""
    arguments, words = TRAININGS[extra]
    with tempfile.TemporaryDirectory() as folder:
        fresh = new_environment(python, Path(folder))
        run(fresh, "-m", "pip", "install", *PIP_OPTIONS, "--no-compile", f"{wheel}[{extra}]")
        output = run(fresh, *arguments)
        if words not in output:
            raise RuntimeError(f"expected {words!r} in the output, got:\n{output}")
        installed = run(fresh, "-m", "pip", "freeze").splitlines()
    return ", ".join(line for line in installed if line.partition("==")[0] in ("numpy", *TRAININGS))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("extras", nargs="+", choices=TRAININGS)
    parser.add_argument("--pythons", nargs="+", required=True)
    options = parser.parse_args()
    failures = []
    for python in options.pythons:
        version = run(python, "--version").strip()
        with tempfile.TemporaryDirectory() as folder:
            builder = new_environment(python, Path(folder, "builder"))
            run(builder, "-m", "pip", "wheel", *PIP_OPTIONS, "--no-deps", "--wheel-dir", folder, ROOT)
            [wheel] = Path(folder).glob("*.whl")
            for extra in options.extras:
                try:
                    print(f"{extra} on {version} trains: {check(python, wheel, extra)}", flush=True)
                except RuntimeError as error:
                    print(f"{extra} on {version} FAILED: {error}", flush=True)
                    failures.append(f"{extra} on {version}")
    if failures:
        sys.exit(f"failed: {', '.join(failures)}")


if __name__ == "__main__":
    main()
