"""The child side of `variants.Process`: a program prepares once, and then runs one timed turn per request."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable


def serve(prepare: Callable[[], Callable[[], object]]) -> None:
    """Call `prepare` to get a function. For each input line, call that function and print its result as JSON."""
    with os.fdopen(os.dup(1), "w") as answers:
        os.dup2(2, 1)  # The program's own output must not mix with the JSON.
        turn = prepare()
        print(json.dumps("ready"), file=answers, flush=True)
        for _ in sys.stdin:
            print(json.dumps(turn()), file=answers, flush=True)
