"""A table whose storage or address the program has stays up to date. A glance at them keeps updates sparse."""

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
    return address


HANDLES = {
    "storage": (lambda one: one.untyped_storage(), lambda storage: torch.empty(0).double().set_(storage).clone()),
    "address": (lambda one: one.data_ptr(), read_address),
    "pointer": (lambda one: ctypes.c_void_p(one.data_ptr()), read_address),
    "compared_address": (compared_address, read_address),
}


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


def test_address_still_reads_current_rows_after_a_save_and_a_collection(compare, monkeypatch):
    monkeypatch.setattr("gradquorum.torch._compat.SAVE_LEAKS", True)

    @compare
    def program(run):
        address = run.model.weight.data_ptr()
        torch.save(run.model.state_dict(), io.BytesIO())
        gc.collect()
        run.train(defers=False)
        return read_address(address)

    assert "data_ptr()" in " ".join(str(gqt.explain()).split())


def test_updates_are_deferred_again_once_the_storage_is_dropped(compare):
    @compare
    def program(run):
        storage = run.model.weight.untyped_storage()
        run.train(defers=False)
        del storage
        run.train()
        return run.model.weight


def save_with_safetensors(model, kept):
    safetensors = pytest.importorskip("safetensors.torch")
    return safetensors.save(kept), safetensors.save(model.state_dict())


GLANCES = {
    "tied": lambda model, kept: model.weight.data_ptr() == model.weight.data_ptr(),
    "differs": lambda model, kept: kept["weight"].data_ptr() != model.weight.data_ptr(),
    "counted": lambda model, kept: sum({one.data_ptr(): one.numel() for one in model.parameters()}.values()),
    "size": lambda model, kept: model.weight.untyped_storage().nbytes(),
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


def test_address_acts_as_a_number_and_disable_restores_the_method():
    weight = torch.nn.Parameter(torch.zeros(1 << 15, 1))
    plain = weight.data_ptr()
    with gqt.enable(quiet=True):
        address = weight.data_ptr()
        assert address == plain and plain == address and address in {plain} and address != plain + 1
        assert repr(address) == repr(plain)
        assert type(pickle.loads(pickle.dumps(address))) is int
    assert "data_ptr" not in vars(torch.nn.Parameter)
