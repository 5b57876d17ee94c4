"""A table whose storage or address the program has stays up to date. Saving it keeps updates sparse."""

import copy
import ctypes
import gc
import io
import pickle

import pytest

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
kept_state_dicts = pytest.importorskip("tests.torch.weights.test_kept_state_dicts")

compare = kept_state_dicts.compare


def read_address(address):
    return torch.tensor(list((ctypes.c_double * 2048).from_address(getattr(address, "value", address))))


def compared_address(tensor):
    address = tensor.data_ptr()
    assert address != 0
    return ctypes.c_void_p(address)


HANDLES = {
    "storage": (lambda one: one.untyped_storage(), lambda storage: torch.empty(0).double().set_(storage).clone()),
    "address": (lambda one: one.data_ptr(), read_address),
    "pointer": (lambda one: ctypes.c_void_p(one.data_ptr()), read_address),
    "compared_address": (compared_address, read_address),
}
if hasattr(torch.Tensor, "const_data_ptr"):
    HANDLES["const_address"] = (lambda one: one.const_data_ptr(), read_address)


@pytest.mark.parametrize("handle", HANDLES)
@pytest.mark.parametrize("of", ["untrained", "weight", "data", "moment"])
def test_kept_handle_reads_current_rows(compare, handle, of):
    take, read = HANDLES[handle]

    @compare
    def program(run):
        tensor = run.model.weight
        if of != "untrained":
            run.train()
        if of == "moment":
            tensor = run.optimizer.state[tensor]["exp_avg"]
        kept = take(tensor.data if of == "data" else tensor)
        run.train(defers=False)
        return read(kept)

    assert ("its exp_avg" if of == "moment" else "data_ptr()") in " ".join(str(gqt.explain()).split())


VIEWS = {"data": lambda one: one.data, "flat": lambda one: one.detach().view(-1), "row": lambda one: one.data[0]}


@pytest.mark.parametrize("view", VIEWS)
@pytest.mark.parametrize("is_trained", [False, True])
def test_address_of_a_kept_view_reads_current_rows(compare, view, is_trained):
    @compare
    def program(run):
        if is_trained:
            run.train()
        kept = VIEWS[view](run.model.weight)
        address = kept.data_ptr()
        run.train(defers=False)
        return read_address(address)


def test_address_still_reads_current_rows_after_a_save_and_a_collection(compare):
    @compare
    def program(run):
        address = run.model.weight.data_ptr()
        torch.save(run.model.state_dict(), io.BytesIO())
        gc.collect()
        run.train(defers=False)
        return read_address(address)

    assert "data_ptr()" in " ".join(str(gqt.explain()).split())


def test_address_of_the_storage_reads_current_rows(compare):
    @compare
    def program(run):
        run.train()
        address = run.model.weight.untyped_storage().data_ptr()
        run.train(defers=False)
        return read_address(address)


@pytest.mark.parametrize("handle", HANDLES)
def test_handle_of_a_gradient_outlives_zeroing(handle):
    take, read = HANDLES[handle]
    table = gqt.sparsify(torch.nn.Embedding(1024, 2, dtype=torch.float64), min_numel=1)
    table(torch.tensor([0])).sum().backward()
    kept = take(table.weight.grad)
    table.zero_grad(set_to_none=False)
    table(torch.tensor([1])).sum().backward()
    assert read(kept).nonzero().ravel().tolist() == [2, 3]


def test_updates_are_deferred_again_once_a_savers_storage_is_dropped(compare):
    @compare
    def program(run):
        storage = run.model.state_dict()["weight"].untyped_storage()
        run.train(defers=False)
        del storage
        run.train()
        return run.model.weight


def save_with_safetensors(model, kept):
    safetensors = pytest.importorskip("safetensors.torch")
    return safetensors.save(kept), safetensors.save(model.state_dict())


GLANCES = {
    "tied": lambda model, kept: kept["weight"].data_ptr() == model.state_dict()["weight"].data_ptr(),
    "size": lambda model, kept: kept["weight"].untyped_storage().nbytes(),
    "probe": lambda model, kept: hasattr(model.weight, "__cuda_array_interface__"),
    "save": lambda model, kept: torch.save((model, kept), io.BytesIO()),
    "deepcopy": lambda model, kept: copy.deepcopy((model, kept)),
    "stack": lambda model, kept: gqt.StackedEmbedding.from_tables([model]),
    "safetensors": save_with_safetensors,
}


@pytest.mark.parametrize("glance", GLANCES)
def test_glance_keeps_updates_sparse(compare, glance):
    @compare
    def program(run):
        kept = run.model.state_dict()
        for _ in range(3):
            GLANCES[glance](run.model, kept)
            run.train()
        return run.model.weight


def test_checkpoints_keep_updates_sparse(compare, tmp_path):
    @compare
    def program(run):
        for _ in range(2):
            gqt.save_checkpoint(tmp_path, run.model, run.optimizer)
            with run.model.register_load_state_dict_post_hook(lambda *_: None):  # This makes the load keep a backup.
                gqt.load_checkpoint(tmp_path, run.model, run.optimizer)
            run.train()
        return run.model.weight


def test_savers_address_acts_as_a_number(compare):
    @compare
    def program(run):
        kept = run.model.state_dict()
        run.train()
        address = kept["weight"].data_ptr()
        assert type(pickle.loads(pickle.dumps(address))) is int and repr(address) == repr(int(address))
        run.train(defers=False)
        return read_address(address)


def test_disable_restores_the_methods():
    before = dict(vars(torch.nn.Parameter))
    with gqt.enable(quiet=True):
        assert "data_ptr" in vars(torch.nn.Parameter)
    assert vars(torch.nn.Parameter).keys() == before.keys()
