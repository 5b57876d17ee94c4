"""The rule that all processes which work together run the same release of gradquorum.

Messages between processes may change in any release. So each transport sends the release first, in a form that never
changes, and compares it here before anything else is read.
"""

from __future__ import annotations

from gradquorum import _version
from gradquorum.core.errors import GradQuorumError, one_line

_MAX_SHOWN = 64


def this_release() -> str:
    """Return the release that this process runs."""
    return _version.__version__


def check_release(theirs: str | None, *, peer: str, here: str = "this process") -> None:
    """Check that another process runs the same release as this one.

    Args:
        theirs: the release that the other process sent, or None if it sent none, as 0.12.0 and earlier do.
        peer: the other process, as the message names it, such as ``"the server at /tmp/gq"``.
        here: this process, as the message names it. Set it if the other process will show the error.

    Raises:
        GradQuorumError: the releases differ. It is no `UnavailableError`, because callers wait for those to pass.
    """
    if theirs == this_release():
        return
    shown = "0.12.0 or earlier" if theirs is None else one_line(theirs, _MAX_SHOWN)
    raise GradQuorumError(
        f"{peer} runs gradquorum {shown}, but {here} runs {this_release()}; nothing has changed. All processes must "
        "run the same release. If one is a server or a Ray actor, first save and close it with its old release"
    )
