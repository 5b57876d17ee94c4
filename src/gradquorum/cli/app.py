"""The click group that holds the commands. Each command has its own file."""

from __future__ import annotations

import click

from gradquorum import __version__
from gradquorum.cli.bench import bench
from gradquorum.cli.demo.command import demo
from gradquorum.cli.doctor import doctor
from gradquorum.cli.serve import serve
from gradquorum.cli.top import top
from gradquorum.launcher import command as launcher


@click.group(invoke_without_command=True, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="gradquorum")
@click.pass_context
def gradquorum(context: click.Context) -> None:
    """Train with sparse gradients: an accumulator, and faster optimizers.

    The accumulator collects sparse gradients from many workers, and returns their mean. To try it:

    \b
      gradquorum demo

    A PyTorch or Keras program with large embedding tables can train faster without code changes:

    \b
      gradquorum run train.py
      gradquorum run --keras train.py
    """  # noqa: D301 (click does not rewrap the lines after a backspace character)
    if context.invoked_subcommand is None:
        click.echo(context.get_help())


@gradquorum.command(
    short_help=launcher.SUMMARY, add_help_option=False, context_settings={"ignore_unknown_options": True}
)
@click.argument("words", nargs=-1, type=click.UNPROCESSED)
@click.pass_context
def run(context: click.Context, words: tuple[str, ...]) -> None:
    """Run a program. This command exists to list `run` in the help.

    Normally, `gradquorum.cli.main` bypasses click and calls `launcher.run`, which implements the command.
    """
    context.exit(launcher.run(list(words)))


gradquorum.add_command(bench)
gradquorum.add_command(demo)
gradquorum.add_command(doctor)
gradquorum.add_command(serve)
gradquorum.add_command(top)
