"""Exporting a table's values: `unsparsify`, and the PyTorch serializers that read memory in C++."""

import io

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
torchscript = pytest.importorskip("tests.torch.torchscript")
support = pytest.importorskip("tests.torch.nn.test_sparsify")
IDS, is_deferring, train, trained = support.IDS, support.is_deferring, support.train, support.trained
nn, gqt, sparsify = torch.nn, gq.torch, support.sparsify


def test_unsparsify_restores_plain_tensors_and_training_continues():
    results = []
    for is_ours in True, False:
        model, optimizer = trained(is_ours)
        weight = model.table.weight
        weight.note = "mine"
        weight.register_hook(lambda grad: 2 * grad)
        assert gqt.unsparsify(gqt.unsparsify(model)).table.weight is weight
        assert type(weight) is nn.Parameter and vars(weight) == {"note": "mine"}
        assert {type(one) for one in [weight.grad, *optimizer.state[weight].values()]} == {torch.Tensor}
        optimizer.step()
        train(model, optimizer)
        train(sparsify(model) if is_ours else model, optimizer)
        assert not is_ours or is_deferring(weight)
        results.append(model.state_dict())
    torch.testing.assert_close(*results)
    with pytest.raises(gq.InvalidArgumentError, match="model: expected"):
        gqt.unsparsify(optimizer)


@pytest.mark.parametrize("change", [sparsify, gqt.unsparsify], ids=["sparsify", "unsparsify"])
def test_graph_built_before_conversion_reaches_the_weight_and_runs_each_hook_once(change):
    table, calls = nn.Embedding(9000, 4), []
    if change is gqt.unsparsify:
        sparsify(table)
    table.weight.register_hook(lambda grad: 3 * grad)
    table.weight.register_post_accumulate_grad_hook(calls.append)
    loss, kind = table(IDS).sum(), type(table.weight)
    assert type(change(table).weight) is not kind
    loss.backward()
    assert table.weight.grad.sum() == 3 * 6 * 4 and len(calls) == 1


def test_unsparsify_of_a_weight_with_a_live_view_warns_and_stops_deferring(caplog):
    model, optimizer = trained()
    view = model.table.weight[:2]
    gqt.unsparsify(model)
    assert [message.partition(":")[0] for message in caplog.messages] == ["table.weight"]
    del view
    train(model, optimizer)
    assert not is_deferring(model.table.weight)
    assert type(gqt.unsparsify(model).table.weight) is nn.Parameter


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_fullgraph_compile_and_strict_export_work_after_unsparsify():
    torch.compiler.reset()
    model, expected = trained()[0], trained(False)[0](IDS)
    compiled = torch.compile(model, backend="eager", fullgraph=True)
    torch.testing.assert_close(compiled(IDS), expected)
    gqt.unsparsify(model)
    torch.testing.assert_close(compiled(IDS), expected)
    torch.testing.assert_close(torch.export.export(model, (IDS,), strict=True).module()(IDS), expected)


@pytest.mark.long
@pytest.mark.linux
def test_open_pool_keeps_working_across_sparsify_and_unsparsify():
    def loss_of(model, ids):
        return model(ids).square().sum()

    results = []
    for changes in [sparsify, gqt.unsparsify, sparsify], [id] * 3:
        torch.manual_seed(0)
        model = nn.Embedding(9000, 4).double()
        optimizer = gqt.optim.Adam(model.parameters(), 0.1)
        with gqt.WorkerPool(model, num_workers=1) as pool:
            for step, _ in enumerate(pool.backward(loss_of, [IDS + 4 * i for i in range(12)])):
                if step % 4 == 0:
                    changes[step // 4](model)
                optimizer.step()
                optimizer.zero_grad()
        results.append(model.state_dict())
    torch.testing.assert_close(*results)


def through_file(module, path):
    module.save(path)
    return torchscript.load(path)


def through_mobile(module, path):
    module._save_for_lite_interpreter(path)
    return torchscript.load(path)


def through_flatbuffer(module, path):
    torch.jit.save_jit_module_to_flatbuffer(module, path)
    return torch.jit.jit_module_from_flatbuffer(path)


def through_package(module, path):
    with pytest.MonkeyPatch.context() as patch, torch.package.PackageExporter(path) as exporter:
        patch.setattr(torch.package.package_exporter, "_gate_torchscript_serialization", False)
        exporter.extern("**")
        exporter.save_pickle("model", "model.pkl", module)
    return torch.package.PackageImporter(path).load_pickle("model", "model.pkl")


def through_archive(program, path):
    torch.export.save(program, path)
    return torch.export.load(path).module()


def script(table):
    return torchscript.script(table)


def itself(table):
    return table


SAVERS = {
    "script": (script, through_file),
    "trace": (lambda table: torchscript.trace(table, IDS), through_file),
    "buffer": (script, lambda module, _: torchscript.load(io.BytesIO(module.save_to_buffer()))),
    "mobile": (script, through_mobile),
    "flatbuffer": (script, through_flatbuffer),
    "frozen": (script, lambda module, path: through_file(torchscript.freeze(module.eval()), path)),
    "packaged script": (script, through_package),
    "package": (itself, through_package),
    "export": (lambda table: torch.export.export(table, (IDS,), strict=False), through_archive),
    "dlpack": (itself, lambda table, _: torch.from_dlpack(torch.to_dlpack(table.weight.data)).clone().__getitem__),
}


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning", "ignore::UserWarning")
@pytest.mark.parametrize("made_at", [0, 3])
@pytest.mark.parametrize(("make", "reload"), SAVERS.values(), ids=SAVERS)
def test_no_saver_writes_an_outdated_row(make, reload, made_at, tmp_path):
    table = sparsify(nn.Embedding.from_pretrained(torch.zeros(40000, 1), freeze=False))
    optimizer = gqt.optim.Adam(table.parameters(), 1.0)
    for row in range(4):
        optimizer.zero_grad()
        table(torch.tensor(row)).backward()
        optimizer.step()
        if row == made_at:
            module = make(table)
    saved = reload(module, str(tmp_path / "model.pt2"))(IDS).ravel().tolist()
    assert saved == pytest.approx([-2.612, -1.791, -1.162, -0.581, 0, 0], abs=1e-3)
