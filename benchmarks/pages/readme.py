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
"""The two labels and the figures of each row of a table."""

_SMALL, _LARGE = "256 x 32", "4,096 x 64"
_ACTOR, _GLOO = "ours vs. one actor", "ours vs. Gloo"
_MODEL_ON_RAY = Source("ray_step", column="ours / bare actor", is_inverse=True)
_DROP_IN_STEPS = Source("session_steps", column="ours vs. .*"), Source("tf_cluster", column="speedup")
_PYTORCH_RUNS = Source("real_data", "(?!.*recipe).*", f"vs. {TUNED}")  # This leaves out the program that we edited.
_KERAS_RUNS = Source("keras", column=f"vs. {TUNED}", corner="training run")


def _by_size(source: Source, small: str = _SMALL, large: str = _LARGE) -> list[Source]:
    """Return the source for small and for large gradients. Its `row` has ``{}`` in place of the size."""
    return [source._replace(row=source.row.format(size)) for size in (small, large)]


def _by_baseline(source: Source, row: str) -> list[Source]:
    return [source._replace(row=row, column=f"vs. {baseline}") for baseline in ("unmodified", TUNED)]


LAGGING = (
    "equal",
    "the batches differ in length",
    "a tenth of the tries take 5 times as long",
    "one is 3 times slower",
    "one is 10 times slower",
)
"""The rows of the README's epochs, from no gain to the largest."""
ACCUMULATOR: Rows = [
    (
        "one thread averages 8 gradients",
        "TensorFlow's accumulator",
        _by_size(Source("shapes", "{}", "TF op / ours"), "small", "mid"),
    ),
    (
        "8 threads sum their gradients",
        "a queue and a hand-written sum",
        _by_size(Source("whole_rounds", "8 x {}", "ours vs. queues")),
    ),
    (
        "8 processes sum their gradients",
        "pipes and a hand-written sum",
        _by_size(Source("whole_rounds", "8 x {}", "ours vs. pipes")),
    ),
    (
        "4 Ray workers read and update rows",
        "a hand-written Ray actor",
        _by_size(Source("ray_hosts", "4 workers, {}", _ACTOR, "three hosts.*")),
    ),
    (
        "the same",
        "PyTorch's sparse all-reduce",
        _by_size(Source("ray_hosts", "4 workers, {}", _GLOO, "three hosts.*")),
    ),
    (
        "a worker pool trains a model on Ray",
        "a hand-written Ray actor",
        _by_size(_MODEL_ON_RAY._replace(row="batches of {}, pool"), "256", "8,192"),
    ),
    (
        "our `SyncReplicasOptimizer` trains a model",
        "TensorFlow's",
        _by_size(Source("session_steps", "1 x {}, `SyncReplicasOptimizer`", "ours vs. .*")),
    ),
]
"""The README's table of the accumulator. Each source is one column, and must match one figure."""
OPTIMIZERS: Rows = [
    ("PyTorch", "without an L2 penalty", _by_baseline(_PYTORCH_RUNS, "(?!.*DeepFM).*")),
    ("PyTorch", "with an L2 penalty on all rows", _by_baseline(_PYTORCH_RUNS, ".*DeepFM")),
    ("Keras", "without an L2 penalty", _by_baseline(_KERAS_RUNS, "(?!.*L2).*")),
    ("Keras", "with an L2 penalty on all rows", _by_baseline(_KERAS_RUNS, ".*L2.*")),
]
"""The README's table of the optimizers. Each source is one column. Both DeepFMs decay all rows by default."""
OVERVIEW: Rows = [
    ("the accumulator alone", "the best of four others", [Source("shapes", column="best other / ours")]),
    (
        "small rounds on one machine",
        "queues or pipes",
        [Source("whole_rounds", f".* x {_SMALL}", "ours vs. (queues|pipes)")],
    ),
    (
        "large rounds on one machine",
        "queues or pipes",
        [Source("whole_rounds", f".* x {_LARGE}", "ours vs. (queues|pipes)")],
    ),
    ("dense steps on a server", "Gloo", [Source("dense_steps", column=_GLOO)]),
    (
        "sparse rounds and steps on Ray",
        "one bare actor",
        [Source("whole_rounds", column=_ACTOR), Source("ray_hosts", ".* x .*", _ACTOR)],
    ),
    (
        "dense steps on Ray",
        "one bare actor",
        [Source("dense_steps", column=_ACTOR), Source("ray_hosts", "(?!.* x ).*", _ACTOR)],
    ),
    ("training a model on Ray", "one bare actor", [_MODEL_ON_RAY]),
    ("steps on Ray with `direct=False`", "one bare actor", [Source("ray_hosts", column="`direct=False` vs. .*")]),
    ("sparse steps on Ray", "Gloo", [Source("ray_hosts", ".* x .*", _GLOO)]),
    ("dense steps on Ray", "Gloo", [Source("ray_hosts", "(?!.* x ).*", _GLOO)]),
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


def epochs(auto: Sequence[Figure]) -> str:
    """Return the README's table of lagging workers, given the figures of the quorum "auto"."""
    medians = {(one.case, one.what): _rounded(one.median) + TIMES for one in auto}
    rows = [[row, *(medians[row, f"{count} on a server"] for count in (4, 16))] for row in LAGGING]
    return table(["workers", "4 processes", "16 processes"], rows)


def describe(figures: Figures) -> str:
    """Return the README's tables."""
    accumulator = ["the accumulator", "compared with", "small gradients", "large gradients"]
    optimizers = ["our optimizers", "training on real data", "vs. unmodified", f"vs. {TUNED}"]
    return f"{_columns(figures, accumulator, ACCUMULATOR)}\n{_columns(figures, optimizers, OPTIMIZERS)}"


def _columns(figures: Figures, headers: Sequence[str], rows: Rows) -> str:
    """Return a table with a column for each source of a row. Rows without figures are left out."""
    lines = []
    for programs, baseline, sources in rows:
        columns = [Speedups(programs, baseline, source.speedups(figures)) for source in sources]
        if any(one.ratios for one in columns):
            lines.append([programs, baseline, *(one.span(TIMES) if one.ratios else "" for one in columns)])
    return table(headers, lines, num_labels=2)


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
