"""`gradquorum serve`: a standalone server that hosts accumulators for other processes on this machine."""

from __future__ import annotations

import logging
import os
import signal
from pathlib import Path

import click

from gradquorum.cli.output import drop_output, escaped, escaped_lines
from gradquorum.cli.paths import LocalPath
from gradquorum.core.errors import GradQuorumError
from gradquorum.core.system.limits import allow_most_open_files
from gradquorum.core.system.support import require_processes

_MAX_KEY_BYTES = 4096
_DEFAULT_SAVE_SECONDS = 30.0
_MAX_PORT = 65535
_STDERR = 2


class _EscapingFormatter(logging.Formatter):
    """Escapes control characters, because log messages contain paths and the clients' names."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return escaped(super().formatMessage(record))

    def format(self, record: logging.LogRecord) -> str:
        return escaped_lines(super().format(record))  # A traceback keeps its line breaks.


def _host_and_port(_context: click.Context, _option: click.Parameter, text: str | None) -> tuple[str, int] | None:
    if text is None:
        return None
    host, _, port = text.rpartition(":")
    if not port.isascii() or not port.isdecimal() or int(port) > _MAX_PORT:
        raise click.BadParameter(f"expected [HOST:]PORT, as in 9100 or 0.0.0.0:9100, got {text!r}")
    return host.strip("[]") or "127.0.0.1", int(port)


@click.command(short_help="Host accumulators for other processes on this machine.")
@click.option(
    "--address",
    type=click.Path(),
    required=True,
    metavar="PATH",
    help="Path of the Unix socket to create. Its folder is created for this user if necessary. Clients pass the "
    "printed absolute path as target=.",
)
@click.option(
    "--authkey-file",
    type=LocalPath(exists=True, dir_okay=False, path_type=Path),
    metavar="FILE",
    help="File whose exact bytes are the key that clients must know. By default a key is generated and stored next "
    "to the socket.",
)
@click.option("--max-bytes", type=click.IntRange(1), metavar="N", help="Total memory budget of the server, in bytes.")
@click.option(
    "--checkpoint",
    type=LocalPath(file_okay=False, path_type=Path),
    metavar="DIR",
    help="Folder in which to save the accumulators, so that they survive a restart; created if necessary.",
)
@click.option(
    "--every",
    type=click.FloatRange(0),
    metavar="S",
    help="Seconds after which a changed accumulator is saved [default: 30]; 0 saves each change before replying.",
)
@click.option(
    "--metrics",
    callback=_host_and_port,
    metavar="[HOST:]PORT",
    help="Serve Prometheus metrics over HTTP; without HOST, only to this machine. Anyone who can reach the port can "
    "read them.",
)
def serve(
    address: str,
    authkey_file: Path | None,
    max_bytes: int | None,
    checkpoint: Path | None,
    every: float | None,
    metrics: tuple[str, int] | None,
) -> None:
    """Host accumulators for the processes on this machine until SIGTERM, SIGHUP or Ctrl-C.

    On shutdown, clients that are waiting for gradients get a CancelledError, and the exit status is 0. With
    --checkpoint, the accumulators are saved, and the next server that uses the folder restores them.
    """
    if every is not None and checkpoint is None:
        raise click.UsageError("--every needs --checkpoint")
    require_processes("serve", "use threads and the local target")
    from gradquorum.api.server import Server
    from gradquorum.core.system.threads import SignalSafeEvent

    _fill_standard_streams()
    handler = logging.StreamHandler()
    handler.setFormatter(_EscapingFormatter("%(asctime)s %(levelname)s: %(message)s"))
    logging.basicConfig(handlers=[handler])
    stopped = SignalSafeEvent()
    ending = signal.SIGTERM, signal.SIGINT, signal.SIGHUP
    for number in ending:
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # Respect nohup.
            signal.signal(number, lambda *_: stopped.set())
    authkey = read_key(authkey_file)
    try:
        server = Server(
            address,
            authkey=authkey,
            max_bytes=max_bytes,
            checkpoint=checkpoint,
            checkpoint_every=_DEFAULT_SAVE_SECONDS if every is None else every,
        )
    except GradQuorumError as error:
        raise click.ClickException(str(error)) from None
    try:
        with server:
            allow_most_open_files()  # Each client uses three or more file descriptors.
            signal.pthread_sigmask(signal.SIG_UNBLOCK, ending)  # The parent process may have blocked these signals.
            if metrics is not None:
                _say(f"gradquorum serve: metrics at {_serve_metrics(server.address, authkey, *metrics)}")
            _say(f"gradquorum serve: listening at {server.address}")
            # Use a timeout. If a signal arrives just before a wait, Python runs the handler only when that wait ends.
            while not stopped.wait(1.0):
                pass
    except GradQuorumError as error:  # This is an error of the server itself. Errors of a request go to its client.
        raise click.ClickException(str(error)) from None
    _say("gradquorum serve: closed")


def _fill_standard_streams() -> None:
    """Open /dev/null in place of each closed standard stream.

    If descriptor 1 or 2 stayed free, a file that we open could get that number, and printed text would end up in it.
    """
    while (opened := os.open(os.devnull, os.O_RDWR)) <= _STDERR:
        os.set_inheritable(opened, True)
    os.close(opened)


def _serve_metrics(address: str, authkey: bytes | None, host: str, port: int) -> str:
    """Serve the metrics of a server from a thread, and return their URL."""
    try:
        from gradquorum.cli.metrics_port import serve_metrics
    except ImportError as error:
        raise click.ClickException(
            f"--metrics needs prometheus-client ({error}): pip install prometheus-client"
        ) from None
    try:
        return serve_metrics(address, authkey, host, port)
    except OSError as error:
        raise click.ClickException(f"--metrics: cannot listen at {host}, port {port}: {error}") from None


def _say(text: str) -> None:
    """Print a line. The server keeps running if its output is a broken pipe or is on a full disk."""
    try:
        click.echo(escaped(text))
    except OSError:
        drop_output()


def read_key(file: Path | None) -> bytes | None:
    """Return the key in the `--authkey-file`, or None if the option was not given."""
    if file is None:
        return None
    try:
        with file.open("rb") as key_file:
            key = key_file.read(_MAX_KEY_BYTES + 1)
    except OSError as error:
        raise click.ClickException(f"--authkey-file: {error}") from None
    if not key or len(key) > _MAX_KEY_BYTES:
        raise click.ClickException(f"--authkey-file: expected 1 to {_MAX_KEY_BYTES} bytes in {file}")
    return key
