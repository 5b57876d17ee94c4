"""The demo's output: progress, nearest words, and a comparison of two quorums. No terminal is required."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

from rich.console import Console
from rich.progress import BarColumn, TaskProgressColumn, TextColumn
from rich.progress import Progress as Bar

from gradquorum.cli.demo.training import Epoch, Training
from gradquorum.cli.output import escaped

NUM_LINES = 6  # The number of progress lines if there is no terminal.


class Report:
    """Prints to standard output."""

    def __init__(self) -> None:
        self.console = Console(emoji=False, highlight=False, soft_wrap=True)

    def line(self, text: str = "") -> None:
        """Print one line as it is, with control characters escaped."""
        self.console.print(escaped(text), markup=False)

    @contextmanager
    def training(self, training: Training, epochs: int) -> Iterator[Callable[[float], None]]:
        """Show a progress bar, or plain lines, while `training` runs. Yield the callback to call after each step."""
        on_terminal = self.console.is_terminal
        parts = 100 if on_terminal else NUM_LINES  # The loss is measured and shown this many times.
        shown = -1
        columns = [BarColumn(16), TaskProgressColumn(), TextColumn("{task.description}")]
        with Bar(*columns, console=self.console, disable=not on_terminal) as bar:
            task = bar.add_task("starting", total=epochs)

            def on_step(done: float) -> None:
                nonlocal shown
                part = int(done * parts / epochs)
                if part == shown:
                    return
                shown, stale = part, training.group.stats().stale
                text = f"epoch {done:.1f}  loss {training.held_out_loss():.3f}  {stale} late gradients"
                bar.update(task, completed=done, description=text)
                if not on_terminal:
                    self.line(f"{100 * shown // parts:3d}%  {text}")

            yield on_step

    def nearest(self, neighbors: Mapping[str, Sequence[str]]) -> None:
        """Print words and the words nearest to each."""
        width = max(map(len, neighbors))
        self.line("nearest words:")
        for word, others in neighbors.items():
            self.line(f"  {word:>{width}}  {', '.join(others)}")

    def comparison(self, quorum: int | str, waiting: Epoch, other: Epoch, epochs: int, num_pairs: int) -> None:
        """Print the time and the loss after the same `epochs`, when waiting for all workers and with `quorum`."""
        self.line(f"  {'quorum':<6}  epochs  seconds   loss")
        for name, end in (("all", waiting), (quorum, other)):
            self.line(f"  {name:<6}  {epochs:6}  {end.seconds:7.2f}  {end.loss:.3f}")
        self.line(
            f"speedup {waiting.seconds / other.seconds:.1f}; in each epoch, both trained all {num_pairs:,} pairs once"
        )
