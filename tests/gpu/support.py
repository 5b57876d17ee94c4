"""Helpers for the tests of the code for GPUs."""

import contextlib
import types
import warnings

import pytest
import torch

from gradquorum.core import gpu
from gradquorum.core.gpu import streams
from gradquorum.core.values.gradients import SparseGradient
from gradquorum.torch.tensors import as_tensor

_READS = ("item", "tolist", "numpy", "__bool__", "__int__", "__float__", "__index__", "coalesce")
_READS_OF_SIZES = ("nonzero", "unique", "unique_consecutive", "equal", "masked_select")


@contextlib.contextmanager
def on_host():
    """Let CPU tensors get the CPU's code, as they do beside a real GPU."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gpu, "is_simulated", False)
        yield


@contextlib.contextmanager
def host_waits():
    """Yield an object whose `count`, after the block, is how often the host has waited for the device.

    On a GPU, PyTorch reports each wait. In the interpreter, this counts the calls that would wait, on any tensor.
    """
    waits = types.SimpleNamespace(count=0)
    with _simulated_waits(waits) if gpu.is_simulated else _real_waits(waits):
        yield waits


@contextlib.contextmanager
def _real_waits(waits):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        try:
            yield
        finally:
            torch.cuda.set_sync_debug_mode("default")
    waits.count = sum("called a synchronizing" in str(warning.message) for warning in caught)


@contextlib.contextmanager
def _simulated_waits(waits):
    def counting(function):
        def counted(*args, **kwargs):
            waits.count += 1
            return function(*args, **kwargs)

        return counted

    def new_mailbox(*args):  # Its view for NumPy is no read.
        count = waits.count
        initialize(*args)
        waits.count = count

    initialize = streams.Mailbox.__init__
    places = [(torch.Tensor, name) for name in _READS + _READS_OF_SIZES] + [(torch, name) for name in _READS_OF_SIZES]
    with pytest.MonkeyPatch.context() as patch:
        for owner, name in [*places, (streams.Stream, "wait")]:
            patch.setattr(owner, name, counting(getattr(owner, name)))
        patch.setattr(streams.Mailbox, "__init__", new_mailbox)
        yield


def assert_same_bits(got, expected):
    """Compare two tensors on any devices. All NaNs are equal, but 0 and -0 are not."""
    got, expected = got.detach().cpu(), expected.detach().cpu()
    torch.testing.assert_close(got, expected, rtol=0, atol=0, equal_nan=True)
    assert torch.equal(got.signbit() & (got == 0), expected.signbit() & (expected == 0))


def assert_same_gradient(got, expected, device):
    """Compare one member's result on `device` with its result on the host."""
    pairs = [(got, expected)]
    if isinstance(expected, SparseGradient):
        assert (got.shape.tolist(), got.num_gradients) == (expected.shape.tolist(), expected.num_gradients)
        pairs = [(getattr(got, name), getattr(expected, name)) for name in ("indices", "values", "counts")]
    for tensor, array in pairs:
        assert tensor.device == device
        assert_same_bits(tensor, as_tensor(array))


def zipf_ids(n, num_rows, generator):
    """Return ids whose frequencies follow Zipf's law."""
    return (num_rows ** torch.rand(n, dtype=torch.float64, generator=generator)).long() - 1
