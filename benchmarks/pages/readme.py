"""The README's headline figures, and the table of wins and losses in docs/benchmarks.md."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from benchmarks.dlrm.cases import SEPARATE, STACKED
from benchmarks.harness.report import Figure, table
from benchmarks.harness.variants import TUNED, UNMODIFIED

REPEATED = ("ddp", "shapes")
"""`--write-docs` runs these several times. `trainers` repeats its own runs."""
MARGIN = 1.1
"""Two systems are level unless one is faster by more than this factor."""
DDP = "PyTorch's DDP on two ranks (synthetic)"
TIMES = "\N{MULTIPLICATION SIGN}"
_VERDICTS = "win", "win or level", "level", "mixed", "level or lose", "lose"

Figures = Mapping[str, Sequence[Figure]]
"""The figures of each benchmark that has results."""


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
    rows = [[one.programs, one.baseline, one.span(TIMES)] for one in headline_speedups(figures) if one.ratios]
    return table(["what was timed", "baseline", "speedup"], rows, num_labels=2)


def overview(figures: Figures) -> str:
    """Return the table of wins and losses, wins first. A tuned baseline replaces the unmodified one."""
    measured = [one for one in (*main_speedups(figures), *other_speedups(figures)) if one.ratios]
    tuned = {one.programs for one in measured if one.baseline == TUNED}
    rows = [
        [one.verdict(), one.programs, one.baseline, one.span()]
        for one in measured
        if one.baseline != UNMODIFIED or one.programs not in tuned
    ]
    rows.sort(key=lambda row: _VERDICTS.index(row[0]))
    return table(["result", "programs", "baseline", "speedup"], rows, num_labels=3)


def headline_speedups(figures: Figures) -> Iterator[Speedups]:
    """Yield the README's comparisons. Each has all cases of its benchmark, except the program that our recipe edits."""
    in_graph = "(`tf.function`|session) vs. .*"
    for programs, baseline, *source in [
        ("our class: one thread applies and takes", "TensorFlow's class", "shapes", ".*", "TF op / ours"),
        ("the drop-in, eagerly", "TensorFlow's class", "drop_in", ".*", "eager vs. .*"),
        ("the drop-in, in a graph", "TensorFlow's class", "drop_in", ".*", in_graph),
        ("whole rounds, with worker processes", "pipes and NumPy", "whole_rounds", ".*", "ours vs. pipes"),
        ("whole rounds, on Ray", "one NumPy actor", "whole_rounds", ".*", "ours vs. one actor"),
        ("training on real data", "tuned PyTorch", "real_data", "(?!.*recipe).*", f"vs. {TUNED}"),
        ("training on real data", "tuned Keras", "keras", ".*", f"vs. {TUNED}", "training run"),
    ]:
        yield Speedups(programs, baseline, _medians(figures, *source))


def main_speedups(figures: Figures) -> Iterator[Speedups]:
    """Yield the first rows of the overview. They leave out the DeepCTR program that was edited by our recipe."""
    for baseline, column in ("TensorFlow", "TF op / ours"), ("the best of four others", "best other / ours"):
        yield Speedups("the accumulator alone (synthetic)", baseline, _medians(figures, "shapes", column=column))
    for programs, benchmark, row, corner in [
        ("PyTorch: a recommender and a text classifier", "real_data", "(?!.*DeepFM).*", ".*"),
        ("PyTorch: two DeepFMs with L2 penalties", "real_data", ".*DeepFM", ".*"),
        ("Keras: a recommender and a text classifier", "keras", "(?!.*L2).*", "training run"),
        ("Keras: a text classifier with an L2 penalty", "keras", ".*L2.*", "training run"),
        (DDP, "ddp", ".* rows", ".*"),
    ]:
        for baseline in UNMODIFIED, TUNED:
            yield Speedups(programs, baseline, _medians(figures, benchmark, row, f"vs. {baseline}", corner))


def _dlrm_speedups(figures: Figures, ours: str) -> Iterator[Speedups]:
    programs = f"DLRM, 26 {ours} tables"
    yield Speedups(programs, "FBGEMM", _medians(figures, "dlrm", f"{ours} vs. FBGEMM"))
    yield Speedups(programs, "TorchRec, two ranks", _medians(figures, "dlrm", f"2 ranks: {ours} vs. TorchRec"))


def other_speedups(figures: Figures) -> Iterator[Speedups]:
    """Yield the remaining rows of the overview."""
    yield from _dlrm_speedups(figures, STACKED)
    yield from _dlrm_speedups(figures, SEPARATE)
    for programs, baseline, *source in [
        ("6 PyTorch libraries, 820,000 rows", TUNED, "trainers", "(?!geometric).*", f"speedup vs. {TUNED}"),
        ("DDP, dense gradients", TUNED, "ddp", ".*dense gradients", f"vs. {TUNED}"),
        ("DDP, small tables or huge batches", UNMODIFIED, "ddp_overhead", ".*", "speedup"),
        ("DLRM, 26 stacked tables", "TorchRec, eight ranks, CPU time", "dlrm", "8 ranks: stacked vs. TorchRec.*"),
        ("DLRM, 26 separate tables", "TorchRec, eight ranks, CPU time", "dlrm", "8 ranks: separate vs. TorchRec.*"),
        (DDP, "ours in one process", "ddp", ".*", "vs. one process"),
        ("2 to 8 tables, large batches", "FBGEMM", "step", "our optimizer and `fuse` vs. FBGEMM"),
        ("a pool, 2 to 8 tables", "ours in one process", "step", "pool vs. one process with our .*"),
        ("small tables with Adam", TUNED, "dense_adam", "MovieLens.*|26 .*", "`sparsify` vs. .*fused.*"),
        ("our Adam without `sparsify`", TUNED, "dense_adam", ".*", "our optimizer alone vs. .*"),
        ("whole rounds with threads", "queues and NumPy", "whole_rounds", ".*", "ours vs. queues"),
        ("whole rounds on a server", "pipes and NumPy", "whole_rounds", ".*", "ours vs. pipes"),
        ("whole rounds on a server", "Gloo", "whole_rounds", ".*", "ours vs. Gloo"),
        ("whole rounds on Ray", "one NumPy actor", "whole_rounds", ".*", "ours vs. one actor"),
        ("dense steps on a server", "Gloo", "dense_steps", ".*", "ours vs. Gloo"),
        ("dense steps on Ray", "one NumPy actor", "dense_steps", ".*", "ours vs. one actor"),
        ("programs left to PyTorch", UNMODIFIED, "overhead", ".*", "speedup .*", "left to PyTorch"),
        ("evaluation lookups under `gradquorum run`", "PyTorch", "overhead", "evaluation: .*", "speedup .*"),
        ("evaluation lookups after `sparsify`", "PyTorch", "dense_adam", "lookups of .*"),
        ("keyed tables", "a dict, TensorFlow, TorchRec", "keyed", "(Python|TensorFlow|torchrec).*", "time / ours"),
        ("Keras, 10,000 to 4,000,000 rows", TUNED, "keras", ".* rows", f"vs. {TUNED}", "late step"),
        ("Keras, late steps with L2 penalties", TUNED, "keras", ".*L2 .*", f"vs. {TUNED}", "late step"),
        ("the TensorFlow drop-in, eagerly", "TensorFlow", "drop_in", ".*", "eager vs. .*"),
        ("the drop-in in a `tf.function` or session", "TensorFlow", "drop_in", ".*", "(`tf.function`|session) vs. .*"),
        ("training steps in one session", "TensorFlow", "session_steps", ".*", "ours vs. .*"),
        ("`SyncReplicasOptimizer`, parameter servers", "TensorFlow", "tf_cluster", ".*", "speedup"),
        ("TensorFlow checkpoints with data", "without gradquorum", "tf_checkpoint", ".*", ".*", "speedup"),
    ]:
        yield Speedups(programs, baseline, _medians(figures, *source))
    times = _medians(figures, "ray_step", column="ours / bare actor")
    yield Speedups("training steps on Ray", "one bare actor", [1 / time for time in times])


def _medians(figures: Figures, benchmark: str, row: str = ".*", column: str = ".*", corner: str = ".*") -> list[float]:
    """Return the medians whose row, column and table labels match these regular expressions."""
    candidates = [one for one in figures.get(benchmark, []) if re.fullmatch(corner, one.corner)]
    return [one.median for one in candidates if re.fullmatch(row, one.case) and re.fullmatch(column, one.what)]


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
