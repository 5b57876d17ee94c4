"""What is special about an accumulator on a GPU. `contract` has what it shares with one on the host."""

import asyncio
import contextlib
import gc
import pickle
import sys

import numpy as np
import pytest
import torch

import gradquorum as gq
from gradquorum.core import gpu
from gradquorum.core.gpu import launch, reducers, self_check, streams
from gradquorum.core.gpu.sketches import Sketch
from tests.gpu.support import assert_same_bits, assert_same_gradient, host_waits, on_host, zipf_ids
from tests.support import cut_off, round_of

SHAPE = 40, 3


@pytest.fixture
def acc(device):
    return gq.SparseConditionalAccumulator("float32", SHAPE, device=device)


@pytest.fixture
def ids(device):
    return torch.tensor([7, 1, 7], device=device)


@pytest.fixture
def rows(device):
    return torch.arange(9.0, device=device).view(3, 3)


def assert_one_gradient(gradient):
    """Check the result for the fixtures `ids` and `rows`."""
    assert (gradient.indices.tolist(), gradient.values.tolist()) == ([1, 7], [[3, 4, 5], [6, 8, 10]])


# Construction


def test_the_name_cuda_selects_the_current_gpu(device, ids, rows):
    acc = gq.SparseConditionalAccumulator(torch.float32, SHAPE, device="cuda")
    acc.apply_grad(ids, rows)
    assert f"on {device}" in repr(acc)
    assert acc.take_grad(1).values.device == device


@pytest.mark.parametrize("name", ["cpu", torch.device("cpu"), None])
def test_the_cpu_means_the_host(name):
    with on_host():
        acc = gq.ConditionalAccumulator("float32", device=name)
    acc.apply_grad([1.0])
    assert type(acc.take_grad(1)) is np.ndarray


@pytest.mark.parametrize(
    ("options", "error", "advice"),
    [
        ({"target": "ray"}, gq.InvalidArgumentError, "pass target='local'"),
        ({"target": "./server"}, gq.InvalidArgumentError, "pass target='local'"),
        ({"staleness": gq.Weighted("inverse")}, gq.InvalidArgumentError, r"Window\(k\) or Defer\(\) on a GPU"),
        ({"dtype": "complex64"}, gq.InvalidDTypeError, "omit device="),
        ({"dtype": "int64", "reduction_type": "SUM"}, gq.InvalidDTypeError, "omit device="),
        ({"device": "mps"}, gq.InvalidArgumentError, "expected None, 'cpu', 'cuda'"),
        ({"device": {"": "cuda"}}, gq.InvalidArgumentError, "expected None, 'cpu', 'cuda'"),
        pytest.param({"device": "cuda:63"}, gq.InvalidArgumentError, "an index below", marks=pytest.mark.cuda),
    ],
)
def test_what_needs_the_host_is_rejected_with_advice(options, error, advice):
    with pytest.raises(error, match=advice):
        gq.SparseConditionalAccumulator(**{"dtype": "float32", "device": "cuda", **options})


def test_parameters_reject_a_group_on_a_gpu(device):
    group = gq.AccumulatorGroup({"table": gq.SparseSpec("float32", SHAPE)}, device=device)
    with pytest.raises(gq.InvalidArgumentError, match="pass its optimizer to SyncReplicas"):
        gq.Parameters(group, gq.optim.SGD(0.1))


def test_a_missing_triton_is_reported_at_once(monkeypatch):
    monkeypatch.setitem(sys.modules, "triton", None)
    with pytest.raises(gq.UnsupportedSystemError, match="pip install triton"):
        gq.ConditionalAccumulator("float32", device="cuda")


def test_kernels_that_cannot_run_are_reported_at_once(monkeypatch):
    def fail(*arguments, **constants):
        raise RuntimeError("Failed to find C compiler")

    monkeypatch.setattr(launch.Kernel, "__call__", fail)
    monkeypatch.setattr(self_check, "find_fault", self_check.find_fault.__wrapped__)
    with pytest.raises(gq.UnsupportedSystemError, match="Failed to find C compiler"):
        gq.ConditionalAccumulator("float32", device="cuda")


def test_a_shared_name_has_one_device(device, ids, rows):
    with gq.SparseConditionalAccumulator("float32", SHAPE, "shared", device=device) as acc:
        gq.attach("shared").apply_grad(ids, rows)
        assert_one_gradient(acc.take_grad(1))
        with pytest.raises(gq.InvalidArgumentError, match=f"MEAN\\) on {device}"):
            gq.SparseConditionalAccumulator("float32", SHAPE, "shared")


def test_members_may_be_on_different_devices(device, ids, rows):
    members = {
        "table": gq.SparseSpec("float32", SHAPE),
        "layer": gq.DenseSpec("float32"),
        "n": gq.DenseSpec("int64", (), "SUM"),
    }
    group = gq.AccumulatorGroup(members, device={"layer": device, "table": None})
    group.apply({"table": (ids.cpu(), rows.cpu()), "layer": rows, "n": 2})
    taken = group.take(1)
    assert (type(taken["table"].values), taken["layer"].device, taken["n"]) == (np.ndarray, device, 2)
    assert taken.norm() == pytest.approx(np.sqrt(250 + 204 + 4))
    assert repr(group.members) == repr(members)
    with pytest.raises(gq.InvalidArgumentError, match="got 'tabel'"):
        gq.AccumulatorGroup(members, device={"tabel": device})


# Input


def forms_of(ids, rows):
    wide = torch.zeros(3, 7, device=rows.device)
    wide[:, 1:4] = rows
    return {
        "tensors": (ids, rows),
        "int32": (ids.int(), rows),
        "strided": (ids.repeat_interleave(2)[::2], wide[:, 1:4]),
        "unaligned": (ids, torch.cat([rows[0, :1], rows.flatten()])[1:].view(3, 3)),
        "negated view": (ids, torch._neg_view(-rows)),
        "with a graph": (ids, rows.clone().requires_grad_() * 1),
        "with a shape": (ids, rows, SHAPE),
        "coo": torch.sparse_coo_tensor(ids[None], rows, SHAPE, check_invariants=False),
        "slices": gq.IndexedSlices(rows, ids, SHAPE),
        "parts": [(ids[:1], rows[:1]), ([], []), (ids[1:].int(), rows[1:])],
        "ids on the host": ([7, 1, 7], rows),
        "mixed parts": [([7], [[0, 1, 2]]), (ids[1:], rows[1:])],
    }


@pytest.mark.parametrize("shape", [SHAPE, None, (None, None)])
@pytest.mark.parametrize("form", forms_of(torch.tensor([7, 1, 7]), torch.zeros(3, 3)))
def test_an_apply_waits_once_whatever_the_form(device, ids, rows, form, shape):
    acc, gradient = gq.SparseConditionalAccumulator("float32", shape, device=device), forms_of(ids, rows)[form]
    with host_waits() as waits:
        acc.apply_indexed_slices_grad(gradient)
    assert waits.count == 1
    assert_one_gradient(acc.take_grad(1))


def test_the_usual_forms_skip_the_full_validation(acc, ids, rows, monkeypatch):
    monkeypatch.setattr(reducers.SparseReducer, "block", None)
    assert acc.apply_grad(ids, rows) and acc.worker(0).apply_grad(ids.int(), rows, copy=False)
    assert acc.apply_indexed_slices_grad(forms_of(ids, rows)["coo"])


def test_input_from_the_host_is_accepted(acc, ids, rows):
    frozen = np.broadcast_to(np.arange(9, dtype=np.float32).reshape(3, 3), (3, 3))
    for gradient in ([7, 1, 7], frozen.tolist()), (np.array([7, 1, 7], np.uint8), frozen), (ids.short(), rows.cpu()):
        acc.apply_grad(*gradient, local_step=None)
        assert_one_gradient(acc.take_grad(1))


def test_a_group_waits_once_in_an_apply_and_once_in_a_take(device, ids, rows):
    members = dict.fromkeys("abc", gq.SparseSpec("float32", SHAPE)) | dict.fromkeys("xyz", gq.DenseSpec("float32"))
    group = gq.AccumulatorGroup(members, on_nonfinite="skip", device=device)
    with group.worker(0) as worker, host_waits() as waits:
        worker.apply({"a": (ids, rows), "b": (ids, rows), "x": rows, "y": rows.half()})
    assert waits.count == 1
    with host_waits() as waits:
        taken = group.take(1)
    assert (waits.count, taken.untouched) == (1, {"c", "z"})
    assert taken["c"].values.device == taken["z"].device == device


def test_a_dense_accumulator_keeps_a_running_sum_without_another_wait(device, rows):
    acc = gq.ConditionalAccumulator("float32", (3, 3), device=device)
    with host_waits() as waits:
        for _ in range(4):
            acc.apply_grad(rows)
    assert (waits.count, round_of(acc).log_bytes) == (4, rows.nbytes)
    assert_same_bits(acc.take_grad(4), rows)


def test_a_keyed_member_takes_any_id(device, rows):
    group = gq.AccumulatorGroup({"t": gq.SparseSpec("float32", (None, 3), keyed=True)}, device=device)
    group.apply({"t": (torch.tensor([2**63 - 1, -1, -(2**63)], device=device), rows)})
    assert group.take(1)["t"].indices.tolist() == [-(2**63), -1, 2**63 - 1]


def test_a_result_can_be_applied_again_and_pickled(acc, ids, rows):
    acc.apply_grad(ids, rows)
    taken, host = acc.take_grad(1), gq.SparseConditionalAccumulator("float32", SHAPE)
    for other in acc, host:
        other.apply_indexed_slices_grad(pickle.loads(pickle.dumps(taken)), None)
        assert_one_gradient(other.take_grad(1))
    assert repr(taken).startswith("SparseGradient(2 rows of shape (3,)")


def test_takes_in_the_background_return_tensors(acc, device, ids, rows):
    future = acc.submit_take(1)
    acc.apply_grad(ids, rows)
    assert_one_gradient(future.result(120))
    acc.apply_grad(ids, rows, local_step=None)
    assert asyncio.run(acc.take_grad_async(1)).values.device == device


def test_the_default_device_and_inference_mode_change_nothing(acc, ids, rows):
    with torch.device("meta"), torch.inference_mode():
        acc.apply_grad(ids, rows)
        taken = acc.take_grad(1)
    assert_one_gradient(taken)


def bad_gradients(ids, rows):
    return {
        "large id": (ids + 33, rows),
        "negative id": (ids - 2, rows),
        "id beyond 32 bits": (ids + 2**32, rows),
        "large id and wide rows": (ids + 33, rows.repeat(1, 2)),
        "large id in a part": [(ids, rows), (ids + 33, rows)],
        "float ids": (ids.float(), rows),
        "bool ids": (ids.bool(), rows),
        "swapped": (rows, ids),
        "matrix of ids": (ids[:, None], rows),
        "fewer rows": (ids, rows[:2]),
        "wide rows": (ids, rows.repeat(1, 2)),
        "scalar": (ids, rows[0, 0]),
        "float64": (ids, rows.double()),
        "other table": (ids, rows, (41, 3)),
        "parameter": (ids, torch.nn.Parameter(rows)),
        "meta": (ids, rows.to("meta")),
        "sparse rows": (ids, rows.to_sparse()),
    }


@pytest.mark.parametrize("weight", [1, 0])
@pytest.mark.parametrize("name", bad_gradients(torch.tensor([7, 1, 7]), torch.zeros(3, 3)))
def test_bad_input_raises_the_error_of_the_host_and_changes_nothing(device, ids, rows, name, weight):
    errors = []
    for place in None, device:
        acc = gq.SparseConditionalAccumulator("float32", SHAPE, reduction_type="MEAN_BY_WEIGHT", device=place)
        with pytest.raises(gq.InvalidArgumentError) as caught:
            acc.apply_indexed_slices_grad(bad_gradients(ids, rows)[name], weight=weight)
        errors.append((caught.type, str(caught.value)))
    assert errors[1] == errors[0]
    assert acc.apply_grad(ids, rows).num_accumulated == 1


def test_rejected_gradients_leak_no_pinned_memory(device, ids, rows, monkeypatch):
    def count_mailboxes():
        return len(streams._dropped) + sum(map(len, streams._idle.values()))

    monkeypatch.setattr(streams, "_MAX_DROPPED", 4)
    group = gq.AccumulatorGroup(dict.fromkeys("abc", gq.SparseSpec("float32", SHAPE)), device=device)
    before = count_mailboxes()
    for _ in range(10):
        with pytest.raises(gq.InvalidArgumentError, match="a: index of slice 1 is negative"):
            group.apply(dict.fromkeys("abc", (ids - 2, rows)))
    gc.collect()
    assert count_mailboxes() <= before + 8


def test_the_shape_of_a_gradient_limits_its_ids(device, ids, rows):
    with pytest.raises(gq.InvalidArgumentError, match="index is 7 exceeded 7"):
        gq.SparseConditionalAccumulator("float32", device=device).apply_grad(ids, rows, (7, 3))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_repeats_that_overflow_are_not_finite(device, ids, dtype):
    acc = gq.SparseConditionalAccumulator(dtype, SHAPE, on_nonfinite="skip", device=device)
    huge = torch.full((3, 3), torch.finfo(dtype).max, dtype=dtype, device=device)
    assert not acc.apply_grad(ids, huge)
    assert acc.apply_grad(ids[:2], huge[:2])


# Zero-copy


def test_an_apply_copies_by_default(acc, ids, rows):
    assert acc.apply_grad(ids, rows).released
    ids.zero_(), rows.zero_()
    assert_one_gradient(acc.take_grad(1))


def test_copy_false_borrows_the_rows_in_any_order_but_copies_the_ids(acc, ids, rows):
    receipt = acc.apply_grad(ids, rows.neg_(), copy=False)
    assert not receipt.released
    ids.zero_(), rows.neg_(), rows.resize_(1)  # The result shows that the rows were not copied.
    assert_one_gradient(acc.take_grad(1))
    assert receipt.released


def test_copy_false_copies_what_it_cannot_borrow(acc, ids, rows):
    for values in rows.t().contiguous().t(), torch.from_dlpack(rows.clone()), np.arange(9, dtype="f").reshape(3, 3):
        assert acc.apply_grad(ids, values, local_step=None, copy=False).released
        values *= 0
        assert_one_gradient(acc.take_grad(1))


def test_a_dense_result_never_shares_borrowed_memory(device, rows):
    acc = gq.ConditionalAccumulator("float32", reduction_type="SUM", device=device)
    assert not acc.apply_grad(rows, copy=False).released
    assert acc.take_grad(1).data_ptr() != rows.data_ptr()


# Memory


@pytest.mark.parametrize("law", ["uniform", "zipf", "consecutive", "multiples"])
def test_the_sketch_estimates_the_distinct_ids(device, law):
    generator = torch.Generator().manual_seed(0)
    draw = {
        "uniform": lambda n: torch.randint(4000, (n,), generator=generator),
        "zipf": lambda n: zipf_ids(n, 10**6, generator),
        "consecutive": lambda n: torch.arange(n),
        "multiples": lambda n: torch.arange(n) << 32,
    }[law]
    reducer = reducers.SparseReducer(gq.ConditionalAccumulator("float32")._spec.reducer_specs()[0], device, 2**63)
    seen, sketches = [], []
    for n in 30, 500, 5000, 100, 3000:
        seen.append(draw(n))
        sketches.append(reducer.block(seen[-1].numpy(), torch.zeros(n, device=device)).result().sketch)
        assert Sketch.union(sketches).estimate() == pytest.approx(len(torch.cat(seen).unique()), rel=0.17)


def test_a_round_stays_within_three_times_its_distinct_rows(device):
    acc = gq.SparseConditionalAccumulator("float32", (1000, 1024), reduction_type="SUM", device=device)
    generator, seen = torch.Generator().manual_seed(0), torch.zeros(1000)
    for _ in range(8):
        ids = torch.randint(70, (100,), generator=generator)
        seen += ids.bincount(minlength=1000)
        acc.apply_grad(ids.to(device), torch.ones(100, 1024, device=device))
        assert round_of(acc).log_bytes <= 3 * int(seen.count_nonzero()) * 4096 + 2**20
    assert acc.take_grad(8).values[:, -1].tolist() == seen[seen > 0].tolist()


def test_a_large_round_of_distinct_ids_needs_no_further_wait(device):
    acc, rows = (
        gq.SparseConditionalAccumulator("float32", (1000, 1024), device=device),
        torch.ones(100, 1024).to(device),
    )
    with host_waits() as waits:
        for ids in torch.arange(800, device=device).split(100):
            acc.apply_grad(ids, rows)
    assert waits.count == 8


def test_max_bytes_counts_the_memory_on_the_gpu(device, ids, rows):
    acc = gq.SparseConditionalAccumulator("float32", SHAPE, max_bytes=100, compact=False, device=device)
    acc.apply_grad(ids, rows)
    with pytest.raises(gq.ResourceExhaustedError):
        acc.apply_grad(ids, rows)
    assert_one_gradient(acc.take_grad(1))


@pytest.fixture
def failing_allocation(monkeypatch):
    """Return a list. If it holds a number, the allocation after so many fails."""
    countdown = []

    def failing(allocate):
        def call(*args, **kwargs):
            if countdown and kwargs.get("pin_memory") is None:
                countdown[0] -= 1
                if countdown[0] < 0:
                    countdown.clear()
                    raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 MiB.")
            return allocate(*args, **kwargs)

        return call

    for name in "empty", "empty_like", "cat":
        monkeypatch.setattr(torch, name, failing(getattr(torch, name)))
    return countdown


def test_no_failed_allocation_loses_a_gradient(device, ids, rows, failing_allocation):
    group = gq.AccumulatorGroup({"t": gq.SparseSpec("float32", SHAPE), "d": gq.DenseSpec("float32")}, device=device)
    gradient = {"t": [(ids[:1], rows[:1]), (ids[1:], rows[1:])], "d": rows}
    for call in lambda: group.apply(gradient), group.state_dict, lambda: group.take(1, timeout=0):
        for number in range(100):
            failing_allocation[:] = [number]
            try:
                result = call()
                break
            except gq.ResourceExhaustedError as error:
                assert "CUDA out of memory" in str(error)
        assert number > 2
    failing_allocation.clear()
    assert result.num_gradients == 1
    assert_one_gradient(result["t"])


@pytest.mark.cuda
def test_a_full_gpu_loses_no_gradient(device):
    torch.cuda.empty_cache()
    acc = gq.SparseConditionalAccumulator("float32", (2**20, 64), device=device)
    ids, rows = torch.arange(2**20, device=device), torch.ones(2**20, 64, device=device)
    acc.apply_grad(ids, rows)
    torch.cuda.empty_cache()
    total = torch.cuda.get_device_properties(device).total_memory
    torch.cuda.set_per_process_memory_fraction((torch.cuda.memory_reserved() + rows.nbytes * 0.7) / total)
    try:
        with pytest.raises(gq.ResourceExhaustedError, match="nothing has changed"):
            acc.apply_grad(ids, rows)
        with pytest.raises(gq.ResourceExhaustedError, match="the round is kept"):
            acc.take_grad(1)
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)
    assert torch.equal(acc.take_grad(1, timeout=0).values, rows)


@pytest.mark.cuda
def test_a_take_frees_the_round(device):
    acc = gq.SparseConditionalAccumulator("float32", (5000, 64), device=device)
    ids, rows = torch.arange(5000, device=device), torch.ones(5000, 64, device=device)
    before = torch.cuda.memory_allocated()
    for _ in range(9):
        acc.apply_grad(ids, rows)
        assert torch.cuda.memory_allocated() - before <= 3 * rows.nbytes + 2**20
    acc.take_grad(9)
    assert torch.cuda.memory_allocated() == before


def unwatched(function, *args, **kwargs):
    profile = sys.getprofile()
    sys.setprofile(None)
    try:
        return function(*args, **kwargs)
    finally:
        sys.setprofile(profile)


class AtomicOperators(torch.overrides.TorchFunctionMode):
    """Lets an interrupt arrive before each of PyTorch's operators, but not inside one, however it is implemented."""

    def __torch_function__(self, function, types, args=(), kwargs=None):
        return unwatched(function, *args, **(kwargs or {}))


def test_ctrl_c_at_any_call_loses_no_gradient(acc, ids, rows, monkeypatch):
    interpret = launch.Kernel._interpret  # It makes millions of calls.
    monkeypatch.setattr(launch.Kernel, "_interpret", lambda *arguments: unwatched(interpret, *arguments))
    acc.apply_grad(ids, rows)
    acc.take_grad(1)  # Everything is now compiled.
    taken, stride = [], 5 if gpu.is_simulated else 1
    for call in (
        lambda: acc.apply_grad(ids, rows, None, None, worker=0, sequence=0),
        lambda: taken.append(acc.take_grad(1, timeout=0)),
    ):
        entry = 0
        with contextlib.nullcontext() if gpu.is_simulated else AtomicOperators():
            while cut_off(call, entry):
                entry += stride
        assert entry > 30
    assert [one.num_gradients for one in taken] == [1]
    assert_one_gradient(taken[0])


# Norms


@pytest.mark.parametrize(
    ("dtype", "scale"),
    [(torch.float32, 1e30), (torch.float16, 1), (torch.bfloat16, 1), (torch.float64, 1e300), (torch.float64, 1e-310)],
)
def test_norms_and_clipping_agree_with_the_host(device, ids, dtype, scale):
    rows = (torch.tensor([[3, 0, 4], [0.1, 0, 0], [0, 12, 0], [0, 0, 0]], dtype=torch.float64) * scale).to(dtype)
    results = []
    for place in device, None:
        group = gq.AccumulatorGroup({"t": gq.SparseSpec(dtype, SHAPE), "d": gq.DenseSpec(dtype)}, device=place)
        group.apply({"t": ([7, 1, 7, 9], rows.to(device)), "d": rows[0].to(device)})
        results.append(group.take(1))
    got, expected = results
    assert got.norm() == pytest.approx(expected.norm(), rel=1e-12, abs=0)
    assert got.is_finite()
    np.testing.assert_allclose(got["t"].row_norms().cpu(), expected["t"].row_norms(), rtol=1e-12)
    assert_same_gradient(got.clip_by_norm(99 * scale)["t"], expected["t"], device)
    for clip in (
        lambda one: one.clip_by_norm(scale)["d"],
        lambda one: one["t"].clip_by_norm(scale).values,
        lambda one: one["t"].clip_rows_by_norm(scale).values,
    ):
        tolerance = max(torch.finfo(dtype).eps, 1e-11)
        np.testing.assert_allclose(clip(got).double().cpu(), clip(expected).astype(float), rtol=tolerance)
    assert_same_gradient(got["t"], expected["t"], device)
    assert got["t"].clip_by_norm(scale).indices.data_ptr() != got["t"].indices.data_ptr()


def test_norms_of_no_rows_and_of_infinite_rows(acc, ids, rows):
    acc.apply_grad([], [])
    empty = acc.take_grad(1)
    assert (empty.norm(), empty.is_finite(), len(empty.row_norms())) == (0, True, 0)
    assert empty.clip_by_norm(1).values.shape == empty.clip_rows_by_norm(1).values.shape == (0, 3)
    rows[1, 1] = torch.inf
    acc.apply_grad(ids, rows, local_step=None)
    taken = acc.take_grad(1)
    assert (taken.norm(), taken.is_finite(), taken.row_norms()[0].item()) == (np.inf, False, np.inf)
    with pytest.raises(gq.InvalidArgumentError, match="expected a finite gradient"):
        taken.clip_rows_by_norm(99)
