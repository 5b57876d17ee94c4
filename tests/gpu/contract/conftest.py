"""Runs the contract tests on a GPU. Each module here imports the tests of its namesake in `tests/contract`.

Those tests use NumPy. So each array is moved to the GPU as it enters validation, and results are moved back.
"""

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.accumulator.core import AccumulatorCore
from gradquorum.core.gpu import reducers, tensors
from gradquorum.core.inputs.on_gpu import on_host
from tests import support
from tests.conftest import Maker

_DTYPES = {"float16", "bfloat16", "float32", "float64", "int32", "int64"}


class GpuMaker(Maker):
    def __init__(self, engine, target, device):
        super().__init__(engine, target)
        self._device = device

    def _build(self, kind, *args, **options):
        try:
            return super()._build(kind, *args, **options, device=self._device)
        except gq.InvalidArgumentError as error:
            if "on a GPU" not in str(error):
                raise
        return super()._build(kind, *args, **options)  # Some tests mix in integers, complex numbers or `Weighted`.


@pytest.fixture
def engine():
    return gq.engine_name


@pytest.fixture
def target():
    return "local"


@pytest.fixture
def make(engine, target, device, monkeypatch):
    gpu_tensor, merge = tensors.gpu_tensor, AccumulatorCore.merge

    def moving_in(value, device):
        if (
            type(value) is np.ndarray
            and value.dtype.isnative
            and value.dtype.name in _DTYPES
            and 0 < value.size < 2**24
        ):
            value = tensors.to_device(value.copy(), device).clone()
        return gpu_tensor(value, device)

    def moving_out(core, detached):
        merged = merge(core, detached)
        merged.members[:] = [tuple(map(on_host, one)) if type(one) is tuple else on_host(one) for one in merged.members]
        return merged

    monkeypatch.setattr(tensors, "gpu_tensor", moving_in)
    monkeypatch.setattr(AccumulatorCore, "merge", moving_out)
    monkeypatch.setattr(support, "reducer_class", lambda _, kind: getattr(reducers, f"{kind.title()}Reducer"))
    maker = GpuMaker(engine, target, device)
    yield maker
    maker.close_all()
