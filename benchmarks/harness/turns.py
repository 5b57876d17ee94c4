"""The child side of `variants.Process`: a program prepares once, and then runs one timed turn per request."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Callable, Iterator

Reply = Callable[[object], bool]
"""A function that prints an answer as JSON, waits for the next request, and returns whether one came."""


@contextlib.contextmanager
def connected() -> Iterator[Reply]:
    """Reserve the standard output for answers. The first answer tells the parent that the program is ready."""
    with os.fdopen(os.dup(1), "w") as answers:
        os.dup2(2, 1)  # The program's own output must not mix with the JSON.

        def reply(answer: object) -> bool:
            print(json.dumps(answer), file=answers, flush=True)
            return bool(sys.stdin.readline())

        yield reply


def serve(prepare: Callable[[], Callable[[], object]]) -> None:
    """Call `prepare` to get a function. Answer each request with that function's result."""
    with connected() as reply:
        turn, answer = prepare(), None
        while reply(answer):
            answer = turn()
