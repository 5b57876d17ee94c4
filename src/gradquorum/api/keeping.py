"""Saving and restoring a round, and recording when its gradients arrive, to choose a quorum."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from numpy.typing import NDArray

from gradquorum.core.inputs.arguments import check_count
from gradquorum.core.inputs.arrays import in_native_order
from gradquorum.core.rounds.arrivals import ArrivalReport
from gradquorum.targets.interface import AbstractTarget

__all__ = ["Keeping"]


class Keeping:
    """The methods of `AbstractAccumulator` for checkpoints and arrival times."""

    _target: AbstractTarget

    # Checkpoints

    def state_dict(self) -> dict[str, NDArray[Any]]:
        """Return a copy of all that the round holds at one moment, as arrays by name. Other calls may go on meanwhile.

        It contains the step, the published step, all gradients accumulated, deferred, or taken but not yet delivered
        (even if a take is about to return them), with counts and weights, the workers' sequence numbers, and which
        workers have joined and left; but no waiting calls or recorded arrivals. All arrays are plain NumPy, so a
        checkpoint of any format can hold them beside the parameters.

        Raises:
            InvalidArgumentError: a worker's name cannot be encoded in UTF-8.
            ResourceExhaustedError: there is no memory for the copies.
            ClosedError: this handle is closed.

        Example:
            >>> import gradquorum as gq
            >>> acc = gq.SparseConditionalAccumulator("float32")
            >>> _ = acc.apply_grad([2], [[1.0]])
            >>> restored = gq.SparseConditionalAccumulator("float32")
            >>> restored.load_state_dict(acc.state_dict())
            >>> restored.take_grad(1).values
            array([[1.]], dtype=float32)
        """
        return self._target.state()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore a state from `state_dict`, so that the same takes return the same bits.

        The state may come from either engine. It replaces steps and sequence numbers, but no gradients, so the round
        must hold none. The workers that are there now stay. Waiting takes are served from the restored round, and
        waiting `wait_published` calls check the restored step.

        Args:
            state: what `state_dict` returned, for an accumulator or group with the same spec.

        Raises:
            InvalidArgumentError: `state` is not such a state or has another spec, or the round holds gradients: take or
                `discard` them first. Nothing has changed.
            ResourceExhaustedError: there is no memory for the copies. Nothing has changed.
            ClosedError: this handle is closed.
        """
        if isinstance(state, Mapping):
            state = {name: in_native_order(array) for name, array in state.items()}
        self._target.load_state(state)

    def save(self, path: str | os.PathLike[str]) -> None:
        """Write `state_dict` to a file, replacing an old one atomically, so that a crash leaves one of them whole.

        The format is safetensors, which needs the extra ``checkpoint``. If `path` is a symbolic link, the file replaces
        it.

        Raises:
            InvalidArgumentError: `path` is not a path, or a worker's name cannot be encoded.
            OSError: the file could not be written. An existing file is unchanged.
            GradQuorumError: safetensors is not installed.
            ClosedError: this handle is closed.
        """
        from gradquorum.core.checkpoint.files import write_checkpoint

        write_checkpoint(path, self.state_dict())

    def load(self, path: str | os.PathLike[str]) -> None:
        """Do the same as `load_state_dict`, with a file written by `save`.

        Raises:
            InvalidArgumentError: the file is incomplete, not a regular file or not written by `save`; or as for
                `load_state_dict`. Nothing has changed.
            OSError: the file could not be read.
            GradQuorumError: safetensors is not installed.
            ClosedError: this handle is closed.
        """
        from gradquorum.core.checkpoint.files import read_checkpoint

        self.load_state_dict(read_checkpoint(path))

    # Which quorum

    def observe_arrivals(self, num_rounds: int | None = 256) -> None:
        """Start a new record of when gradients arrive, for the last `num_rounds` rounds; None stops recording.

        Observe while each round waits for all workers: larger quorums than the one that is running look slower than
        they are. It costs well below a microsecond per gradient, and begins with the open round if that is empty, else
        with the next.

        Raises:
            InvalidArgumentError: `num_rounds` is neither None nor an integer of 1 or more.
            ClosedError: this handle is closed.
        """
        if num_rounds is not None:
            num_rounds = check_count("num_rounds", num_rounds, or_none=True)
        self._target.observe(num_rounds)

    def arrivals(self) -> ArrivalReport:
        """Return, for each quorum, how long the recorded rounds would have waited and how many gradients came too late.

        Print it for a table. `gradquorum.typing.ArrivalReport` explains the figures.

        Raises:
            ClosedError: this handle is closed.
        """
        return self._target.arrivals()

    def suggest_num_required(self, *, gain: float = 1.0) -> int:
        """Return the quorum N that would have given the most progress per second: ``N ** gain / mean_wait(N)``.

        Observe while each round waits for all workers; otherwise it tends to return the quorum that is running.

        Args:
            gain: how much a round gains from more gradients; see `ArrivalReport.suggest_num_required`.

        Raises:
            InvalidArgumentError: nothing has been recorded (call `observe_arrivals` first), or `gain` is invalid.
            ClosedError: this handle is closed.
        """
        return self.arrivals().suggest_num_required(gain=gain)
