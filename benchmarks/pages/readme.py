"""The README's headline figures, and the table of wins and losses in docs/benchmarks.md."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from benchmarks.harness.report import Figure, table
from benchmarks.harness.variants import TUNED

REPEATED = ("ddp", "shapes")
"""`--write-docs` runs these several times. `trainers` repeats its own runs."""
MARGIN = 1.1
"""Two systems are level unless one is faster by more than this factor."""
TIMES = "\N{MULTIPLICATION SIGN}"

Figures = Mapping[str, Sequence[Figure]]
"""The figures of each benchmark that has results."""


class Source(NamedTuple):
    """The figures of a benchmark whose row, column and table labels match these regular expressions."""

    benchmark: str
    row: str = ".*"
    column: str = ".*"
    corner: str = ".*"
    is_inverse: bool = False
    """Whether the figures are our time divided by the baseline's."""

    def speedups(self, figures: Figures) -> list[float]:
        medians = [
            one.median
            for one in figures.get(self.benchmark, [])
            if all(map(re.fullmatch, (self.row, self.column, self.corner), (one.case, one.what, one.corner)))
        ]
        return [1 / median for median in medians] if self.is_inverse else medians


Rows = Sequence[tuple[str, str, Sequence[Source]]]
"""The programs, the baseline and the figures of each row of a table."""

_LOCAL_ROUNDS = Source("whole_rounds", column="ours vs. (queues|pipes)")
_ROUNDS_ON_RAY = Source("whole_rounds", column="ours vs. one actor")
_STEPS_ON_RAY = (
    Source("dense_steps", column="ours vs. one actor"),
    Source("ray_step", column="ours / bare actor", is_inverse=True),
    Source("ray_hosts", column="ours vs. one actor"),
)
_DROP_IN_STEPS = Source("session_steps", column="ours vs. .*"), Source("tf_cluster", column="speedup")
_PYTORCH_RUNS = Source("real_data", "(?!.*recipe).*", f"vs. {TUNED}")  # This leaves out the program that we edited.
_KERAS_RUNS = Source("keras", column=f"vs. {TUNED}", corner="training run")

HEADLINE: Rows = [
    ("our class: one thread applies and takes", "TensorFlow's class", [Source("shapes", column="TF op / ours")]),
    ("whole rounds, with threads or processes", "queues or pipes", [_LOCAL_ROUNDS]),
    ("the drop-in: whole steps in sessions", "TensorFlow's classes", _DROP_IN_STEPS),
    ("whole training steps on Ray", "one bare actor", _STEPS_ON_RAY),
    ("training on real data", "tuned PyTorch", [_PYTORCH_RUNS]),
    ("training on real data", "tuned Keras", [_KERAS_RUNS]),
]
OVERVIEW: Rows = [
    ("the accumulator alone", "the best of four others", [Source("shapes", column="best other / ours")]),
    ("whole rounds on one machine", "queues or pipes", [_LOCAL_ROUNDS]),
    ("dense steps on a server", "Gloo", [Source("dense_steps", column="ours vs. Gloo")]),
    ("rounds and steps on Ray", "one bare actor", [_ROUNDS_ON_RAY, *_STEPS_ON_RAY]),
    ("steps on Ray with `direct=False`", "one bare actor", [Source("ray_hosts", column="`direct=False` vs. .*")]),
    ("steps on Ray", "Gloo", [Source("ray_hosts", column="ours vs. Gloo")]),
    ("the drop-in alone", "TensorFlow", [Source("drop_in", column="(eager|`tf.function`|session) vs. .*")]),
    ("the drop-in: training steps", "TensorFlow", _DROP_IN_STEPS),
    ("the drop-in: checkpoints with data", "without gradquorum", [Source("tf_checkpoint", corner="speedup")]),
    ("Keras: training on real data", TUNED, [_KERAS_RUNS]),
    ("Keras: late steps", TUNED, [Source("keras", ".* rows|.*L2 .*", f"vs. {TUNED}", "late step")]),
    (
        "PyTorch: training with large tables",
        TUNED,
        [_PYTORCH_RUNS, Source("trainers", "(?!geometric).*", f"speedup vs. {TUNED}")],
    ),
    (
        "PyTorch: small tables, or no `sparsify`",
        TUNED,
        [
            Source("dense_adam", "MovieLens.*|26 .*", "`sparsify` vs. .*fused.*"),
            Source("dense_adam", column="our optimizer alone vs. .*"),
        ],
    ),
    (
        "PyTorch: evaluation",
        "unmodified",
        [Source("overhead", "evaluation: .*", "speedup .*"), Source("dense_adam", "lookups of .*")],
    ),
    (
        "PyTorch: DLRM's 26 tables",
        "FBGEMM or TorchRec",
        [Source("dlrm", "(stacked|separate) vs. FBGEMM|[28] ranks: (stacked|separate) vs. TorchRec.*")],
    ),
    (
        "keyed tables",
        "a dict, TensorFlow, TorchRec",
        [Source("keyed", "(Python|TensorFlow|torchrec).*", "time / ours")],
    ),
    (
        "DDP on two ranks",
        "PyTorch's DDP",
        [Source("ddp", ".* rows|.*dense gradients", f"vs. {TUNED}"), Source("ddp_overhead", column="speedup")],
    ),
    (
        "DDP or a pool",
        "ours in one process",
        [Source("ddp", column="vs. one process"), Source("step", "pool vs. one process with our .*")],
    ),
]
"""The rows are grouped by what a user runs. A baseline is tuned wherever its benchmark has a tuned variant."""


class Speedups(NamedTuple):
    """Our median speedup over one baseline, for each of some programs. `ratios` is empty if none was measured."""

    programs: str
    baseline: str
    ratios: list[float]

    def span(self, unit: str = "") -> str:
        ends = _rounded(min(self.ratios)) + unit, _rounded(max(self.ratios)) + unit
        return " to ".join(dict.fromkeys(ends))

    def verdict(self) -> str:
        worst, best = _verdict(min(self.ratios)), _verdict(max(self.ratios))
        if (best, worst) == ("win", "lose"):
            return "mixed"
        return " or ".join(dict.fromkeys([best, worst]))


def describe(figures: Figures) -> str:
    """Return the README's table."""
    rows = [[one.programs, one.baseline, one.span(TIMES)] for one in _speedups(figures, HEADLINE) if one.ratios]
    return table(["what was timed", "baseline", "speedup"], rows, num_labels=2)


def overview(figures: Figures) -> str:
    """Return the table of wins and losses."""
    measured = [one for one in _speedups(figures, OVERVIEW) if one.ratios]
    rows = [[one.verdict(), one.programs, one.baseline, one.span()] for one in measured]
    return table(["result", "programs", "baseline", "speedup"], rows, num_labels=3)


def _speedups(figures: Figures, rows: Rows) -> Iterator[Speedups]:
    for programs, baseline, sources in rows:
        yield Speedups(programs, baseline, [ratio for source in sources for ratio in source.speedups(figures)])


def _verdict(ratio: float) -> str:
    if ratio > MARGIN:
        return "win"
    if ratio < 1 / MARGIN:
        return "lose"
    return "level"


def _rounded(ratio: float) -> str:
    if round(ratio, 2) < 1:
        return f"{ratio:.2f}"
    if ratio < 10:
        return f"{ratio:.1f}"
    return f"{ratio:.0f}"
