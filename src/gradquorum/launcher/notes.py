"""The temporary status file of one `gradquorum run`, to which its processes append one-line entries.

At exit, a process normally prints a report of what was sped up. If no process does, `gradquorum run` uses the entries
to explain why. An entry that cannot be written is dropped, so that the user's program does not fail.

Every Python process of the run loads this module at startup. So the module must work on Python 3.7 and without
gradquorum installed, and must import as little as possible.
"""

from __future__ import annotations

import os
import sys

OPTIONS_VARIABLE = "GRADQUORUM_RUN"
"""An environment variable with "on" and the options of `gradquorum run`."""
TORCH_HUGE_PAGES, KERAS_HUGE_PAGES = "huge-pages", "keras-huge-pages"
"""The command appends these options if it has enabled huge pages for that framework's tensors."""
HUGE_PAGES_SUFFIX = "; huge pages were switched on"
PATH_VARIABLE = "GRADQUORUM_RUN_NOTES"
"""Holds the path of the status file."""
PROCESS_VARIABLE = "GRADQUORUM_RUN_PID"
"""Holds the id of the `gradquorum run` process, which prints the final message."""

PATH = os.environ.get(PATH_VARIABLE, "")
"""The status file of the run that this process belongs to. It is empty outside `gradquorum run`."""

# The kinds of entries. An entry is its kind, followed by an optional text, the *detail*.
STARTED = "started"  # A Python process has started.
OTHER_PYTHON = "other-python"  # PyTorch was imported by an interpreter that lacks gradquorum.
USES_KERAS = "uses-keras"  # A process has imported Keras. The detail says why there may be no report.
FAILED = "failed"  # Enabling gradquorum raised an exception, and a warning was printed.
ENABLED = "enabled"  # A process has imported PyTorch and enabled gradquorum.
USES_RAY = "uses-ray"  # A process has imported Ray, and has ended without an optimizer step.
STEPPED = "stepped"  # An optimizer has stepped.
NO_TABLE = "no-table"  # A process has ended without speeding up a table. The entry's detail says why.
TAKEN_OVER = "taken-over"  # gradquorum has begun to handle the updates of a table.
REPORTED = "reported"  # A process has printed its report.

SUPPORTED_OPTIMIZERS = (
    "torch.optim's Adam, AdamW, Adagrad, SGD or SparseAdam; the program's own optimizer or a library's is not supported"
)
_NO_STEP = "gradquorum: no process has reported a step of " + SUPPORTED_OPTIMIZERS
_NOTHING = "gradquorum: nothing was sped up: "
_FINAL_MESSAGES = {
    REPORTED: "",
    TAKEN_OVER: "gradquorum: the processes that handled the tables exited without a report; print "
    "gradquorum.torch.explain() there",
    FAILED: "",
    NO_TABLE: "{}",
    STEPPED: "gradquorum: no table was sped up, and the processes that trained exited without a report; print "
    "gradquorum.torch.explain() there",
    OTHER_PYTHON: (
        "gradquorum: no table was sped up: PyTorch ran in another Python, {}; install gradquorum there from a clone"
    ),
    USES_RAY: _NO_STEP + "; on a Ray cluster that is already running, call gradquorum.torch.enable() in the training "
    "function",
    ENABLED: _NO_STEP,
    USES_KERAS: "gradquorum: {}",
    STARTED: _NOTHING + "the program never imported PyTorch or Keras",
}
"""The final message for each kind of entry, from highest to lowest priority. The entry's detail fills the braces."""
_NO_PYTHON = _NOTHING + "the command started no Python that reads our PYTHONPATH (-I, -E and -S disable gradquorum)"


def is_writable() -> bool:
    """Return whether this process belongs to a run whose status file is still writable."""
    return os.access(PATH, os.W_OK)


def has_option(option: str) -> bool:
    """Return whether `gradquorum run` has passed an option to this process."""
    return option in os.environ.get(OPTIONS_VARIABLE, "").split()


def add(kind: str, detail: str = "") -> bool:
    """Append an entry, unless the file already has an entry with the same `kind`.

    Return False if such an entry was found. Otherwise return True, even if the write fails.
    """
    try:
        if kind in _read(PATH):
            return False
        # Without O_CREAT, a process that outlives the run leaves no file behind.
        with open(os.open(PATH, os.O_WRONLY | os.O_APPEND), "a", encoding="utf-8", errors="replace") as file:
            file.write(f"{kind} {detail}\n")
    except OSError:
        pass
    return True


def conclude(path: str, *, quiet: bool, huge_pages: bool) -> None:
    """Delete the status file. If no process has printed a report, print the most likely reason why not."""
    try:
        details = _read(path)
        os.remove(path)
    except OSError:
        return
    kind = next((kind for kind in _FINAL_MESSAGES if kind in details), None)
    line = _NO_PYTHON if kind is None else _FINAL_MESSAGES[kind].format(details[kind])
    # In these cases PyTorch ran, but no process has told the user that huge pages were enabled.
    if huge_pages and kind in (TAKEN_OVER, STEPPED, OTHER_PYTHON, USES_RAY, ENABLED):
        line += HUGE_PAGES_SUFFIX
    if kind in (USES_RAY, ENABLED) and USES_KERAS in details:
        line += f"\ngradquorum: {details[USES_KERAS]}"
    if line and not quiet:
        say(line)


def say(text: str) -> None:
    """Write a line to standard error in a single call, so that the reports of several processes do not interleave."""
    stream = sys.__stderr__
    if stream is None:
        return
    try:
        # Bypass the buffer. On a broken stream, buffered text would fail to flush at exit, and change the exit status.
        # Unlike `os.write`, the raw stream also converts the text for a Windows console.
        getattr(stream.buffer, "raw", stream.buffer).write(f"{text}\n".encode(stream.encoding, "replace"))
    except (OSError, ValueError):
        return


def _read(path: str) -> dict[str, str]:
    with open(path, encoding="utf-8", errors="replace") as file:
        parts = [line.rstrip("\n").partition(" ") for line in file]
    return {kind: detail for kind, _, detail in parts}
