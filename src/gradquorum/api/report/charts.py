"""The charts in the HTML report of a training run, as inline SVG. Their colors come from the page's CSS classes."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from html import escape
from typing import NamedTuple

from gradquorum.api.report.timeline import Interval, steps_of
from gradquorum.core.rounds.activity import TakeTimes
from gradquorum.core.rounds.stats import duration

_WIDTH = 920
_LANE, _BAR = 34, 18
"""The heights of a timeline row and of its bars, in pixels."""
_CHARACTER = 9
"""An upper estimate of the width of one character in a label, in pixels."""
_STEP_CHART_HEIGHT = 120
_CLASSES = {"stale": "dropped", "skipped": "dropped", "refused": "dropped", "deferred": "accepted"}
"""The CSS class of a timeline bar, by the status of its gradient. Other bars use their `Interval.kind` as the class."""


class Lane(NamedTuple):
    """One row of the timeline, which shows the chief or one worker."""

    label: str
    intervals: Sequence[Interval]
    is_slowest: bool = False


class _Scale(NamedTuple):
    """A linear mapping from a range of values to a range of pixels. Values outside the range are clamped."""

    low: float
    high: float
    first: float
    last: float

    def __call__(self, value: float) -> float:
        share = min(max((value - self.low) / (self.high - self.low), 0.0), 1.0)
        return self.first + share * (self.last - self.first)


def timeline(lanes: Sequence[Lane], takes: Sequence[TakeTimes], start: float, end: float) -> str:
    """Draw the lanes from `start` to `end`, with a vertical line wherever a take reached its quorum."""
    left = _CHARACTER * max(len("quorum of step"), *[len(lane.label) + 1 for lane in lanes])
    x, top = _Scale(start, end, left, _WIDTH - 24), 28
    bottom = top + _LANE * len(lanes)
    parts = [_text(left - 14, 14, "quorum of step", "tick end")]
    for i, lane in enumerate(lanes):
        if lane.is_slowest:
            parts.append(_rect(0, top + _LANE * i, _WIDTH, _LANE, "highlight"))
    shown = [take for take in takes if start <= take.detached <= end]  # `detached` is when the quorum was reached.
    free = 0.0  # This is the x position at which the last label ends.
    for take in shown:
        at, half = x(take.detached), 3.8 * len(str(take.step))
        parts.append(_line(at, top - 8, at, bottom, "quorum"))
        if take.step % _round_up(max(len(shown) / 16, 1)) == 0 and at - half >= free:
            parts.append(_text(at, 14, str(take.step), "tick middle"))
            free = at + half + 6
    for i, lane in enumerate(lanes):
        parts += _lane(lane, x, top + _LANE * (i + 0.5))
    parts.append(_line(x.first, bottom, x.last, bottom, "axis"))
    for seconds, label in _ticks(end - start, 8):
        at = x(start + seconds)
        parts += [_line(at, bottom, at, bottom + 5, "axis"), _text(at, bottom + 19, label, "tick middle")]
    return _svg(bottom + 24, "Timeline of the chief and the workers", parts)


def _lane(lane: Lane, x: _Scale, y: float) -> Iterator[str]:
    yield _text(x.first - 14, y + 5, lane.label, "end slowest" if lane.is_slowest else "end")
    yield _line(x.first, y, x.last, y, "waiting")
    for start, end, kind in lane.intervals:
        if end > x.low and kind != "wait":
            style, width = _CLASSES.get(kind, kind), max(x(end) - x(start) - 1, 1)
            yield _rect(x(end) - width, y - _BAR / 2, width, _BAR, style, f"{kind}: {duration(end - start)}")
            words = f"{duration(end - start)}, dropped: {kind}"
            if style == "dropped" and width > 7 * len(words):
                yield _text(x(end) - width / 2, y + 4.5, words, "inside middle")


def steps(takes: Sequence[TakeTimes]) -> str:
    """Draw a column for each step, stacked by phase. Columns of unusually long steps are truncated."""
    phases = steps_of(takes)
    totals = sorted(step[-1].end - step[0].start for step in phases)
    highest = min(totals[-1], 1.5 * totals[len(totals) * 9 // 10]) or 1e-6
    left, bottom = 64, 10 + _STEP_CHART_HEIGHT
    y, pitch = _Scale(0, highest, bottom, 10), min((_WIDTH - 24 - left) / len(takes), 48)
    parts = []
    for seconds, label in _ticks(highest, 4):
        at = y(seconds)
        parts += [_line(left, at, _WIDTH - 24, at, "grid"), _text(left - 8, at + 4, label, "tick end")]
    every = _round_up(max((7.6 * len(f"step {takes[-1].step}") + 20) / pitch, 1))
    for i, (take, step) in enumerate(zip(takes, phases, strict=True)):
        at, width, began = left + pitch * i, 0.8 * pitch, step[0].start
        for start, end, kind in step:
            low, high = y(start - began), y(end - began)
            parts.append(_rect(at, high, width, low - high, kind, f"step {take.step}, {kind}: {duration(end - start)}"))
        if step[-1].end - began > highest:
            parts.append(_text(at + width / 2, 8, "\N{BLACK UP-POINTING SMALL TRIANGLE}", "tick middle"))
        if take.step % every == 0:
            parts.append(_text(at + width / 2, bottom + 17, f"step {take.step}", "tick middle"))
    return _svg(bottom + 22, "Time of each step by phase", parts)


def _round_up(number: float) -> float:
    """Round up to the nearest number that is 1, 2 or 5 times a power of ten."""
    power = 10.0 ** math.floor(math.log10(number))
    return next(power * factor for factor in (1, 2, 5, 10, 20) if power * factor >= number)


def _ticks(seconds: float, most: int) -> list[tuple[float, str]]:
    """Return evenly spaced tick positions from 0 to `seconds`, with their labels."""
    pitch = _round_up(seconds / most)
    scale, unit = (1, "s") if pitch >= 0.5 else (1000, "ms")
    return [(i * pitch, f"{i * pitch * scale:g} {unit}") for i in range(int(seconds / pitch) + 1)]


def _svg(height: float, description: str, parts: Sequence[str]) -> str:
    return "\n".join([f'<svg viewBox="0 0 {_WIDTH} {height}" role="img" aria-label="{description}">', *parts, "</svg>"])


def _rect(x: float, y: float, width: float, height: float, style: str, tooltip: str = "") -> str:
    title = f"<title>{escape(tooltip)}</title>" if tooltip else ""
    return f'<rect class="{style}" x="{x:.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}">{title}</rect>'


def _line(x1: float, y1: float, x2: float, y2: float, style: str) -> str:
    return f'<line class="{style}" x1="{x1:.1f}" y1="{y1:.1f}" x2="{x2:.1f}" y2="{y2:.1f}"/>'


def _text(x: float, y: float, text: str, style: str) -> str:
    return f'<text class="{style}" x="{x:.1f}" y="{y:.1f}">{escape(text)}</text>'
