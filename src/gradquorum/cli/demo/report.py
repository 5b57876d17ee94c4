"""The demo's output: progress, nearest words, and a table that compares quorum sizes. No terminal is required."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, TaskProgressColumn, TextColumn
from rich.progress import Progress as Bar
from rich.table import Table

from gradquorum.cli.demo.training import Progress, Training
from gradquorum.cli.output import escaped

NUM_LINES = 10  # The number of progress lines if there is no terminal.

ReportStep = Callable[[Progress], None]


class Report:
    """Prints to standard output."""

    def __init__(self) -> None:
        self.console = Console(emoji=False, highlight=False, soft_wrap=True)

    def line(self, text: str = "") -> None:
        """Print one line as it is, with control characters escaped."""
        self.console.print(escaped(text), markup=False)

    @contextmanager
    def training(self, training: Training, num_pairs: int) -> Iterator[ReportStep]:
        """Show a progress bar, or plain lines, while `training` runs. Yield the callback to call after each step."""
        on_terminal = self.console.is_terminal
        parts = 100 if on_terminal else NUM_LINES  # The loss is measured and shown this many times.
        shown = -1
        columns = [BarColumn(16), TaskProgressColumn(), TextColumn("{task.description}")]
        with Bar(*columns, console=self.console, disable=not on_terminal) as bar:
            task = bar.add_task("starting", total=num_pairs)

            def on_step(progress: Progress) -> None:
                nonlocal shown
                part = min(progress.pairs * parts // num_pairs, parts)
                if part == shown:
                    return
                shown = part
                text = (
                    f"loss {training.held_out_loss():.3f}  {progress.words / progress.seconds:,.0f} words/s  "
                    f"{progress.accepted} accepted  {progress.stale} stale"
                )
                bar.update(task, completed=progress.pairs, description=text)
                if not on_terminal:
                    self.line(f"{100 * shown // parts:3d}%  {text}")

            yield on_step

    def nearest(self, neighbors: Mapping[str, Sequence[str]]) -> None:
        """Print words and the words nearest to each."""
        width = max(map(len, neighbors))
        self.line("nearest words:")
        for word, others in neighbors.items():
            self.line(f"  {word:>{width}}  {', '.join(others)}")

    def comparison(self, title: str, rows: Sequence[tuple[str, Progress, float]]) -> None:
        """Print a table with each quorum's step rate, fraction of stale gradients and final loss."""
        table = Table(title=title, title_justify="left", title_style="")
        table.add_column("quorum")
        for heading in ("steps/s", "stale share", "loss"):
            table.add_column(heading, justify="right")
        for quorum, progress, loss in rows:
            steps_per_second = progress.steps / progress.seconds
            table.add_row(quorum, f"{steps_per_second:.1f}", f"{progress.stale_share:.0%}", f"{loss:.3f}")
        self.console.print(table)
        self.line(
            "The smaller quorum does not wait for the slowest workers, and drops their late gradients as stale: it "
            "pays off if it reaches a lower loss in the same time."
        )
