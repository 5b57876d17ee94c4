"""The HTML page that an accumulator's `save_report` writes. It shows which workers are slow, and how long steps take.

The page is one self-contained file without scripts. All text passes through `escape`.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable, Iterator
from html import escape

from gradquorum.api.report import charts
from gradquorum.api.report.timeline import phases_of, steps_of, window_of, work_of
from gradquorum.core.rounds.activity import Recording
from gradquorum.core.rounds.membership import Worker, sort_workers
from gradquorum.core.rounds.stats import HEADINGS, Stats, duration, short_label, summarize, table_row, why_slow
from gradquorum.core.values.text import from_worker, printable

_MAX_LANES = 32
"""The most workers that the timeline shows. Each worker has one row, its *lane*."""
_STYLE = """
:root { color-scheme: light dark; --paper: #fff; --ink: #1b2430; --dim: #5a6675; --rule: #dde2e8; --wait: #b4bdc9;
  --accepted: #2f74c0; --computing: #c9dcf2; --dropped: #c8490f; --merge: #eab530; --update: #1d8a6b;
  --other: #8d6bb8; --highlight: #fdf1e9 }
@media (prefers-color-scheme: dark) { :root { --paper: #14181e; --ink: #e6eaf0; --dim: #9aa6b5; --rule: #2e3642;
  --wait: #566272; --accepted: #4b92e0; --computing: #29405c; --dropped: #d9581c; --highlight: #2d1f18 } }
body { max-width: 920px; margin: 0 auto; padding: 24px 28px; background: var(--paper); color: var(--ink);
  font: 15px/1.45 system-ui, sans-serif }
h1 { margin: 0; font-size: 26px; line-height: 1.3; overflow-wrap: anywhere }
h2 { margin: 26px 0 2px; font-size: 17px }
p { margin: 0 0 10px; color: var(--dim) }
dl { display: flex; flex-wrap: wrap; gap: 8px 44px; margin: 14px 0 0 }
dt { color: var(--dim); font-size: 13px }
dd { margin: 0; font-size: 21px; font-weight: 600 }
ul { display: flex; flex-wrap: wrap; gap: 2px 20px; margin: 6px 0 0; padding: 0; list-style: none; font-size: 13px }
i { display: inline-block; width: 16px; height: 11px; margin-right: 6px; background: var(--color) }
i.waiting { height: 2px; vertical-align: middle }
svg { display: block; width: 100% }
rect { fill: var(--color) }
line { stroke: var(--color) }
text { fill: var(--ink); font-size: 14px; white-space: pre }
.accepted { --color: var(--accepted) } .computing { --color: var(--computing) } .dropped { --color: var(--dropped) }
.wait, .waiting { --color: var(--wait) } .merge { --color: var(--merge) } .update { --color: var(--update) }
.highlight { --color: var(--highlight) } .grid { --color: var(--rule) } .axis { --color: var(--dim) }
.other { --color: var(--other) } .waiting { stroke-width: 2 } .quorum { --color: var(--dim); stroke-dasharray: 2 3 }
.tick { fill: var(--dim); font-size: 12px } .inside { fill: #fff; font-size: 12px; pointer-events: none }
.middle { text-anchor: middle } .end { text-anchor: end } .slowest { font-weight: 700 }
table { width: 100%; border-collapse: collapse; font-variant-numeric: tabular-nums }
th { color: var(--dim); font-size: 13px; font-weight: 400 }
th, td { padding: 4px 8px; border-bottom: 1px solid var(--rule); text-align: right }
th:first-child, td:first-child { text-align: left }
tr.slowest { background: var(--highlight) }
"""
_WORK = {
    "accepted": "computing, then accepted",
    "dropped": "computing, then dropped",
    "computing": "still computing",
    "waiting": "waiting",
    "merge": "merge",
    "update": "update",
}
_PHASES = {"wait": "wait for the quorum", "merge": "merge", "update": "update", "other": "other work"}


def render(recording: Recording, title: str) -> str:
    """Return the HTML report for the counters and timestamps that an accumulator has recorded."""
    stats, title = summarize(recording), printable(title)
    headline = "No named worker has sent a gradient"
    if stats.slowest is not None:
        headline = f"Worker {short_label(stats.slowest.name)} is the slowest"
    return "\n".join(
        [
            '<!doctype html>\n<html lang="en">\n<meta charset="utf-8">',
            """<meta http-equiv="Content-Security-Policy" content="default-src 'none'; style-src 'unsafe-inline'">""",
            '<meta name="viewport" content="width=device-width, initial-scale=1">',
            _tag("title", f"gradquorum: {title}"),
            f"<style>{_STYLE}</style>",
            _tag("p", title),
            _tag("h1", headline),
            *_figures(stats),
            *_timeline(recording, stats),
            *_steps(recording),
            *_table(stats),
            "</html>\n",
        ]
    )


def _figures(stats: Stats) -> Iterator[str]:
    figures = {}
    if stats.slowest is not None:
        if stats.slowest.is_silent:  # The worker seems to hang.
            figures["it has been"] = why_slow(stats.slowest)
        else:
            figures["its median delay"] = duration(stats.slowest.median_delay)
        others = [worker.median_delay for worker in stats.ranking[1:] if worker.median_delay is not None]
        if others:
            figures["the others' median"] = duration(statistics.median(others))
    figures["steps"] = f"{stats.num_takes:,}"
    figures["steps per second"] = f"{stats.steps_per_second:,.1f}"
    figures["stale gradients"] = f"{stats.stale:,} of {stats.num_gradients:,} ({stats.stale_share:.0%})"
    yield "<dl>"
    yield from (f"<div>{_tag('dt', name)}{_tag('dd', value)}</div>" for name, value in figures.items())
    yield "</dl>"


def _timeline(recording: Recording, stats: Stats) -> Iterator[str]:
    window = window_of(recording, stats)
    if window is None:
        return
    start, end = window
    records, starts = {from_worker(worker.name): worker for worker in recording.workers}, sorted(recording.starts)
    slowest = None if stats.slowest is None else stats.slowest.name
    # The chief is the process that calls `take_grad`. That call merges (averages) the gradients.
    lanes = [charts.Lane("chief", [phase for take in recording.takes for phase in phases_of(take)])]
    for name in sort_workers([worker.name for worker in stats.ranking[:_MAX_LANES]]):
        lanes.append(charts.Lane(_lane_label(name), list(work_of(records[name], starts, end)), name == slowest))
    words = "Each bar of a worker is one gradient. A dotted line marks where a step reached its quorum."
    if len(records) > _MAX_LANES:
        words += f" These are the {_MAX_LANES} slowest of {len(records):,} workers."
    elif not records:
        words += " Workers need names to appear here: use worker(name), or pass worker= with each gradient."
    yield _tag("h2", f"The last {duration(end - start)}")
    yield _tag("p", words)
    yield charts.timeline(lanes, recording.takes, start, end)
    yield _legend(_WORK.items())


def _lane_label(name: Worker) -> str:
    return short_label(name) if isinstance(name, str) else f"worker {short_label(name)}"


def _steps(recording: Recording) -> Iterator[str]:
    if not recording.takes:
        return
    phases = [phase for step in steps_of(recording.takes) for phase in step]
    legend = []
    for kind, words in _PHASES.items():
        if seconds := [phase.end - phase.start for phase in phases if phase.kind == kind]:
            legend.append((kind, f"{words}: median {duration(statistics.median(seconds))}"))
    yield _tag("h2", "The time of a step")
    yield charts.steps(recording.takes)
    yield _legend(legend)


def _table(stats: Stats) -> Iterator[str]:
    if not stats.ranking:
        return
    yield _tag("h2", "Workers, slowest first")
    yield _tag("p", "A delay is the time from the start of a step until the worker's gradient for it arrives.")
    yield f"<table>\n<tr>{''.join(_tag('th', heading) for heading in HEADINGS)}</tr>"
    for worker in stats.ranking:
        cells = "".join(_tag("td", cell) for cell in table_row(worker))
        yield f'<tr class="slowest">{cells}</tr>' if worker is stats.slowest else f"<tr>{cells}</tr>"
    yield "</table>"


def _legend(entries: Iterable[tuple[str, str]]) -> str:
    items = [f'<li><i class="{style}"></i>{escape(words)}</li>' for style, words in entries]
    return f"<ul>{''.join(items)}</ul>"


def _tag(name: str, text: str) -> str:
    return f"<{name}>{escape(text)}</{name}>"
