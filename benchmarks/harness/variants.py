"""The variants of a PyTorch program: unmodified, tuned, and under `gradquorum run`. Each runs in its own process."""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import IO, Any

from benchmarks.harness import tuning

UNMODIFIED, TUNED, OURS = "unmodified", "tuned", "ours"
OTHER_SEED, LIMIT = "tuned, another seed", "limit"
"""The limit is tuned, but its tables get neither gradients nor updates."""
OURS_EAGER, SPARSE_ADAM = "ours, eager", "`SparseAdam`"
_OUR_FLAGS = {OURS: [], OURS_EAGER: ["--eager"]}
"""The variants that run under `gradquorum run`, and the flags that their program must accept."""
_TUNED_FLAGS = {
    TUNED: ["--tuned"],
    OTHER_SEED: ["--tuned", "--seed=1"],
    LIMIT: ["--tuned", "--frozen"],
    SPARSE_ADAM: ["--tuned", "--sparse"],
}
"""The variants that get the tuned environment, and the flags that their program must accept."""
ROOT = Path(__file__).parents[2]
SETTLE_SECONDS = 0.03
"""The pause before a turn, in which the threads of the previous process stop spinning."""


class Process:
    """A handle to a child process that answers through `turns`."""

    def __init__(self, child: subprocess.Popen[str], log: IO[str]) -> None:
        self._child = child
        self._log = log

    def answer(self) -> Any:
        """Wait for the program's next line of JSON, and return it decoded."""
        line = self._child.stdout.readline()
        if not line:
            raise RuntimeError(f"{self._child.args} ended without an answer:\n{self.finish()[-4000:]}")
        return json.loads(line)

    def turn(self) -> Any:
        """Run one timed turn, and return its measurements."""
        time.sleep(SETTLE_SECONDS)
        print(file=self._child.stdin, flush=True)
        return self.answer()

    def dismiss(self) -> None:
        """Tell the program to exit, without waiting for it."""
        self._child.stdin.close()

    def finish(self) -> str:
        """Wait for the program to exit, and return its output."""
        self.dismiss()
        status = self._child.wait()
        self._log.seek(0)
        output = self._log.read()
        if status:
            raise RuntimeError(f"{self._child.args} ended with status {status}:\n{output[-4000:]}")
        return output

    def report(self) -> str:
        """Wait for the program to exit, and return gradquorum's report without local paths."""
        closing = "\n".join(re.findall(r"gradquorum[: ].*(?:\n  .*)*", self.finish()))
        return re.sub(r"/\S*/site-packages/", "", closing)


def command(variant: str, words: Sequence[str]) -> list[str]:
    """Return the interpreter's arguments for a variant."""
    if variant in _OUR_FLAGS:
        return ["-m", "gradquorum", "run", *words, *_OUR_FLAGS[variant]]
    return [*words, *_TUNED_FLAGS.get(variant, [])]


def variables(variant: str) -> dict[str, str]:
    """Return the environment of a variant. Ours gets no tuning but what `gradquorum run` does."""
    result = tuning.variables(is_tuned=variant in _TUNED_FLAGS)
    result.pop("PYTHONDONTWRITEBYTECODE", None)
    return result | {"PYTHONPATH": str(ROOT), "PYTHONHASHSEED": "0"}


@contextlib.contextmanager
def started(
    variants: Sequence[str], words: Sequence[str], python: str | Path = sys.executable
) -> Iterator[dict[str, Process]]:
    """Start each variant of a program in an empty directory, and wait until all are ready.

    The processes prepare concurrently, which is not timed. A process uses no CPU while it waits for its turn.
    """
    with contextlib.ExitStack() as stack:
        processes = {}
        for variant in variants:
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            log = stack.enter_context(tempfile.TemporaryFile("w+", errors="replace"))
            child = subprocess.Popen(
                [python, *command(variant, words)],
                cwd=folder,
                env=variables(variant),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
            processes[variant] = Process(stack.enter_context(child), log)
        for process in processes.values():
            process.answer()
        yield processes
        for process in processes.values():
            process.dismiss()


def rotated(variants: Sequence[str], count: int) -> list[str]:
    """Return the variants rotated by `count`, so that each repetition starts with a different one."""
    first = count % len(variants)
    return [*variants[first:], *variants[:first]]
