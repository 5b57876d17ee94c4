"""Stacked tables behave like separate ones, and reject what would mix them up."""

# ruff: noqa: E402

import copy
import cProfile
import io
import pstats
import re
from pathlib import Path

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from torch import nn, tensor
from torch.testing import assert_close

import gradquorum as gq
import gradquorum.torch as gqt
from gradquorum.torch import StackedEmbedding, StackedEmbeddingBag
from tests.interpreters import TORCH, run_python
from tests.torch.stacking import Program, Separate

both_kinds = pytest.mark.parametrize("kind", [StackedEmbedding, StackedEmbeddingBag])
all_forms = pytest.mark.parametrize("form", ["ids", "matrices", "ragged"])
# PyTorch 2.11 warns when it loads any exported module.
exports = pytest.mark.filterwarnings("ignore:The given buffer is not writable")
GOLDEN = Path(__file__).parent / "golden_stack"
"""The stored forms of `numbered()`. Never change these files."""


@pytest.fixture(autouse=True)
def _one_thread():
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def rejected(words):
    return pytest.raises(gq.InvalidArgumentError, match=re.escape(words))


def stack_for(form, sizes=(3, 5, 4), **options):
    return (StackedEmbedding if form == "ids" else StackedEmbeddingBag)(sizes, 2, **options)


def arguments(form, ids):
    """Return the arguments that look up `ids`, `[batch, tables]`, in one form of call."""
    ids = torch.as_tensor(ids)
    if form == "ids":
        return (ids,)
    if form == "matrices":
        return ([one.clone() for one in ids.split(1, 1)],)
    return [one.clone() for one in ids.T], [torch.arange(len(ids), device=ids.device) for _ in ids.T]


@pytest.mark.parametrize("way", ["pytorch", "optim", "sparsify", "fuse"])
def test_random_programs_train_like_separate_tables(way, repeats):
    for seed in range(repeats(360)):
        program = Program(seed)
        if way == "sparsify":
            gqt.sparsify(program.stack, min_numel=1)
        elif way == "fuse":
            gqt.fuse(program.stack)
        optimizer = program.make_optimizer(program.stack, torch.optim if way == "pytorch" else gqt.optim)
        assert_close(program.train(program.stack, optimizer), program.train_separate())
        program.assert_same_tables()


def test_enable_gives_a_stack_sparse_updates():
    for seed in range(12):
        program = Program(seed, min_rows=70_000)
        expected = program.train_separate()
        gqt.explain(clear=True)
        gqt.enable(quiet=True)
        try:
            assert_close(program.train(program.stack, program.make_optimizer(program.stack, torch.optim)), expected)
            if program.optimizer in ("Adam", "AdamW"):
                assert re.search(r"[1-6] sparse updates", str(gqt.explain()))
            program.assert_same_tables()
        finally:
            gqt.disable()
            gqt.explain(clear=True)


@pytest.mark.parametrize("name", ["RMSprop", "NAdam", "Adadelta", "RowWiseAdagrad"])
def test_other_optimizers_train_like_separate_tables(name):
    for program in map(Program, range(12)):
        program.optimizer = name
        if name == "RowWiseAdagrad" or not program.stack.embedding.sparse:
            for model in program.stack, program.separate:
                program.train(model, program.make_optimizer(model, gqt.optim))
            program.assert_same_tables()


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.linux
def test_worker_pool_computes_a_stacks_gradient():
    stack, batch = stack_for("matrices", padding_idx=0), arguments("matrices", [[1, 0, 2]])
    with gqt.WorkerPool(stack, 1) as pool:
        for _ in pool.backward(lambda model, batch: model(*batch).sum(), [batch, batch]):
            assert stack.weight.grad.to_dense().any(1).nonzero().ravel().tolist() == [1, 10]


def test_per_sample_weights_get_their_gradients():
    stack = StackedEmbeddingBag([3, 5], 2, mode="sum", padding_idx=0)
    inputs, weights = [tensor([[1], [2]]), tensor([[0, 4], [1, 2]])], torch.rand(2, 2, requires_grad=True)
    for offsets in None, [None, None]:
        losses = [one(inputs, offsets, [None, weights]).sin().sum() for one in (stack, Separate(stack.to_tables()))]
        assert_close(*(torch.autograd.grad(loss, weights) for loss in losses))


@all_forms
def test_empty_batch_gives_no_rows(form):
    rows = stack_for(form)(*arguments(form, torch.zeros(0, 3, dtype=torch.int64)))
    rows.sum().backward()
    assert rows.shape == (0, 3, 2)


@all_forms
def test_training_works_after_inference_mode(form):
    stack, batch = stack_for(form, padding_idx=0), arguments(form, [[1, 0, 2]])
    with torch.inference_mode():
        stack(*batch)
    stack(*batch).sum().backward()
    assert stack.weight.grad.any(1).nonzero().ravel().tolist() == [1, 10]


@all_forms
def test_stack_that_was_built_on_meta_works_after_to_empty(form):
    with torch.device("meta"):
        stack = stack_for(form, padding_idx=[1, None, -1])
        stack = type(stack).from_tables(stack.to_tables())
        assert stack(*arguments(form, [[1, 1, 1]])).is_meta
    stack.to_empty(device="cpu").reset_parameters()
    assert (stack.weight == 0).all(1).nonzero().ravel().tolist() == [1, 11]
    assert_close(stack(*arguments(form, [[2, 0, 1]]))[0], stack.weight[[2, 3, 9]])
    assert not list(stack.buffers())


def test_int32_ids_reach_rows_past_their_own_range():
    stack = StackedEmbedding([2**31, 5], 1, device="meta")
    stack.embedding = nn.Identity()
    assert stack(tensor([1, 4], dtype=torch.int32)).tolist() == [1, 2**31 + 4]


@pytest.mark.parametrize("form", ["ids", "matrices"])
def test_number_of_calls_does_not_grow_with_the_tables(form):
    def count_calls(num_tables):
        stack, batch = stack_for(form, [3] * num_tables), arguments(form, [[1] * num_tables])
        stack(*batch)
        with cProfile.Profile() as profile:
            stack(*batch)
        return pstats.Stats(profile).total_calls

    assert count_calls(260) < count_calls(2) + 100  # A garbage collection may add a few calls.


@all_forms
@pytest.mark.parametrize("bad", [5, -1, -4, 2**63 - 1, -(2**63)])
def test_id_outside_its_table_names_the_table_before_the_lookup(form, bad):
    stack = stack_for(form, padding_idx=[0, None, 0])
    stack.embedding.register_forward_pre_hook(lambda *_: pytest.fail("the lookup ran"))
    with pytest.raises(IndexError, match=f"table 1 of the stack: expected ids from 0 to 4, got {bad};"):
        stack(*arguments(form, [[2, 4, 3], [0, bad, 0]]))


@pytest.mark.parametrize("ids", [tensor([[1], [2]]), tensor(1), tensor([1.0, 2.0]), tensor([True, True]), [1, 2]])
def test_ids_are_neither_broadcast_nor_cast(ids):
    with rejected("input: expected"):
        StackedEmbedding([3, 5], 2)(ids)


MATRIX, VECTOR = tensor([[0], [1]]), tensor([0, 1])


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (([MATRIX],), "inputs: expected a list of 2 entries, one for each table, got 1"),
        (({"a": MATRIX, "b": MATRIX},), "got dict"),
        (([MATRIX, None],), "inputs[1]: expected a tensor"),
        (([MATRIX, MATRIX.bool()],), "inputs[1]: expected int64"),
        (([MATRIX, VECTOR],), "ids [n] need offsets"),
        (([MATRIX, MATRIX[:1]],), "inputs[1]: expected ids [batch, size] with the same batch"),
        (([MATRIX, MATRIX], [None, VECTOR]), "inputs[1]: expected ids [batch, size] without offsets"),
        (([MATRIX, VECTOR], [VECTOR]), "offsets: expected a list of 2"),
        (([MATRIX, VECTOR], [None, VECTOR[:1]]), "inputs[1]: expected 2 bags like inputs[0], got 1"),
        (([MATRIX, VECTOR], [None, VECTOR.float()]), "offsets[1]: expected int64"),
        (([MATRIX, VECTOR], [None, tensor([1, 1])]), "offsets[1]: expected ascending"),
        (([MATRIX, VECTOR], [None, tensor([0, -1])]), "offsets[1]: expected ascending"),
        (([VECTOR, MATRIX], [tensor([0, 3]), None]), "offsets[0]: expected ascending values from 0 to at most 2"),
        (([MATRIX, MATRIX], None, [None, torch.ones(2)]), "per_sample_weights[1]: expected"),
    ],
)
def test_malformed_bags_are_rejected_by_name(call, words):
    with rejected(words):
        StackedEmbeddingBag([3, 5], 2, mode="sum")(*call)


def test_last_offset_must_be_the_number_of_ids():
    with rejected("offsets[0]: expected ascending values from 0 to exactly 2"):
        StackedEmbeddingBag([3, 5], 2, include_last_offset=True)([VECTOR, VECTOR], [VECTOR, 2 * VECTOR])


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *(("num_embeddings", value) for value in (8, [], [3, 0], [3, 2.5], {"a": 3})),
        *(("padding_idx", value) for value in (3, -4, [0], [0, 1.0], True)),
        ("embedding_dim", [2, 2]),
        ("mode", "min"),
    ],
)
def test_bad_options_are_rejected_by_name(name, value):
    with rejected(name):
        StackedEmbeddingBag(**{"num_embeddings": [3, 5], "embedding_dim": 2, name: value})


@pytest.mark.parametrize("convert", [np.array, tensor, iter])
def test_sizes_and_padding_may_be_any_iterable(convert):
    stack = StackedEmbedding(convert([3, 5]), 2, padding_idx=convert([0, -1]))
    assert "[3, 5], 2, padding_idx=[0, 4]" in repr(stack)
    assert not stack(tensor([0, 4])).any()


class Scaled(nn.EmbeddingBag):
    def forward(self, ids):
        return 2 * super().forward(ids)


def changed(change):
    table = nn.EmbeddingBag(3, 2)
    change(table)
    return table


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda _: nn.EmbeddingBag(3, 4), "embedding_dim=2"),
        (lambda _: nn.EmbeddingBag(3, 2, mode="sum"), "mode='mean'"),
        (lambda _: nn.EmbeddingBag(3, 2, sparse=True), "sparse=False"),
        (lambda _: nn.EmbeddingBag(3, 2, include_last_offset=True), "include_last_offset"),
        (lambda _: nn.EmbeddingBag(3, 2, device="meta"), "device"),
        (lambda _: nn.EmbeddingBag(3, 2).double(), "dtype"),
        (lambda _: nn.EmbeddingBag(3, 2).requires_grad_(False), "requires_grad"),
        (lambda _: nn.EmbeddingBag(3, 2, max_norm=1), "max_norm"),
        (lambda _: nn.EmbeddingBag(3, 2, scale_grad_by_freq=True), "scale_grad_by_freq"),
        (lambda _: nn.Embedding(3, 2), "another forward"),
        (lambda _: Scaled(3, 2), "Scaled"),
        (lambda _: changed(nn.utils.parametrizations.weight_norm), "computed"),
        (lambda _: changed(lambda one: one.register_forward_hook(print)), "hooks"),
        (lambda _: changed(lambda one: one.weight.register_hook(print)), "hooks"),
        (lambda first: first, "its own.*user"),
        (lambda first: nn.EmbeddingBag(3, 2, _weight=first.weight), "its own.*user"),
    ],
)
def test_from_tables_rejects_by_name_what_it_cannot_reproduce(make, words):
    first = nn.EmbeddingBag(3, 2)
    with pytest.raises(gq.InvalidArgumentError, match=rf"^tables\['item'\]: .*{words}"):
        StackedEmbeddingBag.from_tables(nn.ModuleDict({"user": first, "item": make(first)}))


def test_conversions_copy_frozen_tables_and_draw_no_random_numbers():
    table, random_state = nn.Embedding.from_pretrained(torch.ones(3, 2).half()).eval(), torch.get_rng_state()
    stack = StackedEmbedding.from_tables([table])
    [back] = stack.to_tables()
    stack.weight.zero_()
    assert_close([table.weight, back.weight], [torch.ones(3, 2).half()] * 2)
    assert (back.weight.requires_grad, back.training) == (False, False)
    assert torch.get_rng_state().equal(random_state)


def test_from_tables_includes_deferred_updates():
    for program in map(Program, range(6)):
        tables = gqt.fuse(gqt.sparsify(program.separate, min_numel=1))
        optimizer = gqt.optim.Adam(tables.parameters())
        program.train(tables, optimizer)
        program.stack = type(program.stack).from_tables(tables)
        program.assert_same_tables()


def reloaded(program):
    file = io.BytesIO()
    torch.export.save(program, file)
    file.seek(0)
    return torch.export.load(file)


TRACERS = {
    "export": lambda stack, batch: reloaded(torch.export.export(stack, batch, strict=False)).module(),
    "strict": lambda stack, batch: torch.export.export(stack, batch, strict=True).module(),
    "compile": lambda stack, _: torch.compile(stack, fullgraph=True, backend="aot_eager"),
}


@pytest.mark.slow
@all_forms
@pytest.mark.parametrize("tracer", TRACERS)
@exports
def test_traced_stack_never_reads_another_table(form, tracer):
    stack = stack_for(form, padding_idx=[2, None, 0])
    traced = TRACERS[tracer](stack, arguments(form, [[1, 1, 1], [1, 1, 1]]))
    batch = arguments(form, [[2, 4, 3], [0, 0, 0]])
    assert_close(traced(*batch), stack(*batch))
    bad_batches = [arguments(form, [[2, 4, 3], [0, bad, 0]]) for bad in (5, 6, -1, -4)]
    if form == "ragged":
        bad_batches.append((batch[0], [tensor([0, 1]), tensor([1, 1]), tensor([0, 1])]))
    for batch in bad_batches:
        with pytest.raises((IndexError, RuntimeError), match=r"range|bounds|idx"):
            traced(*batch)


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["sum", "max"])
@exports
def test_exported_bags_take_other_numbers_of_ids_and_bags(mode):
    stack, auto = StackedEmbeddingBag([3, 5], 2, mode=mode), torch.export.Dim.AUTO

    def matrices(batch, *widths):
        return ([torch.randint(3, (batch, width)) for width in widths],)

    def ragged(batch, *counts):
        return [torch.randint(3, (count,)) for count in counts], [torch.arange(batch) for _ in counts]

    for make, shapes in (matrices, ([(auto, auto)] * 2,)), (ragged, ([(auto,)] * 2,) * 2):
        exported = torch.export.export(stack, make(2, 4, 6), dynamic_shapes=shapes, strict=False).module()
        batch = make(3, 7, 5)
        assert_close(exported(*batch), stack(*batch))
        batch[0][0][0] = 3
        with pytest.raises((IndexError, RuntimeError), match=r"range|bounds|idx"):
            exported(*batch)


def numbered(kind=StackedEmbedding):
    stack = kind([3, 12, 1], 2, padding_idx=[0, -1, None])
    stack.weight.data.copy_(torch.arange(32).view(16, 2))
    return stack


@both_kinds
def test_golden_state_dict_is_still_written_and_loaded(kind):
    golden = torch.load(GOLDEN / "state_dict.pt", weights_only=True)
    assert_close(numbered(kind).state_dict(), golden)
    stack = kind([3, 12, 1], 2, device="meta")
    stack.load_state_dict(golden, assign=True)
    assert [table.weight[0, 0] for table in stack.to_tables()] == [0, 6, 30]


@both_kinds
def test_golden_checkpoint_still_loads(kind):
    stack = kind([3, 12, 1], 2)
    gqt.load_checkpoint(GOLDEN / "folder", stack)
    assert_close(stack.weight, numbered().weight)


def test_golden_pickles_still_run():
    tables, bags = torch.load(GOLDEN / "modules.pt", weights_only=False)
    assert tables(tensor([1, 11, 0]))[:, 0].tolist() == [2, 28, 30]
    assert bags(*arguments("ragged", [[1, 11, 0]]))[0, :, 0].tolist() == [2, 0, 30]


@both_kinds
@pytest.mark.parametrize("sizes", [[5, 3], [8], [3, 4, 1], [3, 6]])
def test_other_table_sizes_are_rejected_and_change_nothing(kind, sizes, tmp_path):
    model, other = (nn.ModuleDict({"tables": kind(one, 2)}) for one in ([3, 5], sizes))
    before = copy.deepcopy(model.state_dict())
    for options in {}, {"strict": False}, {"assign": True}:
        with rejected(f"tables.embedding.weight: expected tables with [3, 5] rows, got {sizes}"):
            model.load_state_dict(other.state_dict(), **options)
    gqt.save_checkpoint(tmp_path, other)
    with rejected("tables."):
        gqt.load_checkpoint(tmp_path, model)
    assert_close(model.state_dict(), before)


def test_state_dict_without_sizes_has_a_missing_key():
    result = numbered().load_state_dict(dict(numbered().named_parameters()), strict=False)
    assert tuple(result) == (["sizes_3_12_1"], [])


def test_training_resumes_from_a_checkpoint(tmp_path):
    for seed in range(6):
        for steps in range(3), range(3, 6):
            program = Program(seed, min_rows=300)
            optimizer = program.make_optimizer(gqt.sparsify(program.stack, min_numel=1), gqt.optim)
            if steps.start:
                gqt.load_checkpoint(tmp_path / str(seed), program.stack, optimizer)
            program.train(program.stack, optimizer, steps)
            gqt.save_checkpoint(tmp_path / str(seed), program.stack, optimizer)
        program.train_separate()
        program.assert_same_tables()


def test_sizes_survive_averaging_half_and_safetensors():
    safetensors = pytest.importorskip("safetensors.torch")
    first, second = (StackedEmbedding([70_001, 70_002], 1) for _ in range(2))
    mean = {key: (0.3 * one + 0.7 * second.state_dict()[key]).half() for key, one in first.state_dict().items()}
    state = safetensors.load(safetensors.save(mean))
    first.half().load_state_dict(state)
    assert_close(first(tensor([70_000, 0])), mean["embedding.weight"][70_000:70_002])
    with rejected("got [70001, 70002]"):
        StackedEmbedding([70_002, 70_001], 1).load_state_dict(state)


def test_pytorchs_tools_accept_the_state_dict():
    tools = pytest.importorskip("torch.distributed.checkpoint.state_dict")
    source, stack, ids = numbered(), StackedEmbedding([3, 12, 1], 2), tensor([1, 2, 0])
    assert_close(torch.func.functional_call(stack, source.state_dict(), ids), source(ids))
    tools.set_model_state_dict(stack, tools.get_model_state_dict(source))
    averaged = torch.optim.swa_utils.AveragedModel(stack, use_buffers=True)
    for _ in range(2):
        averaged.update_parameters(stack)
    assert_close(averaged(ids), source(ids))


FASTAI = """
import copy, torch
from fastai.tabular.model import TabularModel
from gradquorum.torch import StackedEmbedding, optim, sparsify

class Stacked(torch.nn.Module):
    def __init__(self, model):
        super().__init__()
        self.tables = StackedEmbedding.from_tables(model.embeds)
        self.norm, self.layers = model.bn_cont, model.layers

    def forward(self, ids, numbers):
        return self.layers(torch.cat([self.tables(ids).flatten(1), self.norm(numbers)], 1))

torch.manual_seed(0)
torch.set_default_dtype(torch.float64)
sizes = [1460, 583, 40_000, 24, 3]
original = TabularModel([(size, 8) for size in sizes], 3, 1, [32, 16])
stacked = sparsify(Stacked(copy.deepcopy(original)))
for model, kind in (original, torch.optim.AdamW), (stacked, optim.AdamW):
    torch.manual_seed(1)
    optimizer = kind(model.parameters(), 0.01, eps=1e-5)
    for _ in range(20):
        ids, numbers = torch.randint(10**9, (64, 5)) % torch.tensor(sizes), torch.rand(64, 3)
        optimizer.zero_grad()
        (model(ids, numbers) - ids[:, 3:4] % 2).square().mean().backward()
        optimizer.step()
torch.testing.assert_close(stacked(ids, numbers), original(ids, numbers))
torch.testing.assert_close(stacked.tables.to_tables().state_dict(), original.embeds.state_dict())
"""


@pytest.mark.long
@pytest.mark.slow
def test_fastais_tabular_model_trains_the_same_when_stacked():
    pytest.importorskip("fastai")
    # Importing fastai's models patches PyTorch, so this needs its own process.
    run_python("-c", FASTAI, preload=TORCH, variables={"OMP_NUM_THREADS": "1"})


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::UserWarning")
@pytest.mark.parametrize("is_bag", [False, True])
def test_quantized_stack_runs_saves_and_loads_like_quantized_tables(is_bag):
    quantization = pytest.importorskip("torch.ao.quantization")
    kind, stacked, options = nn.Embedding, gqt.StackedEmbedding, {}
    if is_bag:
        kind, stacked, options = nn.EmbeddingBag, gqt.StackedEmbeddingBag, {"mode": "sum"}

    def quantized(seed):
        torch.manual_seed(seed)
        tables = nn.ModuleList(kind(size, 4, padding_idx=0, **options) for size in (5, 7))
        models = tables, stacked.from_tables(tables)
        settings = {kind: quantization.float_qparams_weight_only_qconfig}
        return [quantization.quantize_dynamic(model, settings) for model in models]

    (tables, stack), (_, resumed) = quantized(0), quantized(1)
    file = io.BytesIO()
    torch.save(stack.state_dict(), file)
    file.seek(0)
    resumed.load_state_dict(torch.load(file))
    assert stack.state_dict()["sizes_5_7"].dtype is torch.float32
    ids = torch.tensor([[4, 0, 1], [6, 2, 0]]).T  # A data frame gives its columns in this layout.
    columns = [column[:, None] if is_bag else column for column in ids.T]
    expected = torch.stack([table(column.contiguous()) for table, column in zip(tables, columns, strict=True)], 1)
    for model in stack, resumed:
        torch.testing.assert_close(model(columns if is_bag else ids), expected)
