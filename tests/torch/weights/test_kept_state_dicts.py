"""A kept `state_dict` follows the weights as in plain PyTorch, and updates stay sparse."""

import copy
import io
import pickle
import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import pytest

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
programs = pytest.importorskip("tests.torch.weights.programs")
memory_of = pytest.importorskip("gradquorum.torch.weights.base").memory_of


class Training:
    """A table and its optimizer in one mode: "plain", "sparsify" or "enable"."""

    def __init__(self, way):
        torch.manual_seed(0)
        self.way = way
        self.model = torch.nn.Embedding(512, 4).double()
        optim = torch.optim
        if way == "sparsify":
            gqt.sparsify(self.model)
            optim = gqt.optim
        self.optimizer = optim.Adam(self.model.parameters(), 0.1)

    def train(self, num_steps=4, *, defers=True):
        for _ in range(num_steps):
            self.optimizer.zero_grad()
            self.model(torch.randint(512, (4,))).sin().sum().backward()
            self.optimizer.step()
        assert self.way == "plain" or programs.is_deferring(self.model.weight) == defers

    @torch.inference_mode()
    def evaluate(self):
        for _ in range(70):
            self.model(torch.arange(4))
        assert self.way == "sparsify" or type(self.model.weight) is torch.nn.Parameter

    def keep(self):
        """Return a `state_dict` whose memory has outdated rows."""
        state = self.model.state_dict()
        self.train()
        return state


@pytest.fixture(params=["sparsify", "enable"])
def compare(request, monkeypatch):
    """Return a decorator that runs a program with and without gradquorum, and compares the results."""
    monkeypatch.setattr("gradquorum.torch.automatic.switch.LARGE", 256)
    monkeypatch.setattr("gradquorum.torch.nn.sparsify.SMALL_TABLE", 256)
    torch.compiler.reset()

    def compare(program):
        expected = program(Training("plain"))
        gqt.explain(clear=True)
        if request.param == "enable":
            gqt.enable(quiet=True)
        torch.testing.assert_close(program(Training(request.param)), expected)

    yield compare
    gqt.disable()
    torch.compiler.reset()


@pytest.mark.parametrize("evaluates", [False, True])
def test_checkpoint_of_each_epoch_costs_one_full_update(compare, evaluates):
    @compare
    def program(run):
        kept, saved = [run.model.state_dict()], []
        for _ in range(4):
            run.train(50)
            if evaluates:
                run.evaluate()
            with torch.inference_mode(evaluates):
                kept.append({"model": run.model.state_dict(), "optimizer": run.optimizer.state_dict()["state"]})
            saved.append(programs.reloaded(kept[-1]))
        return kept, saved

    assert [table.num_quick_steps for table in gqt.explain().tables] == [196]


def test_tensor_outlives_its_dict_and_keeps_its_attributes(compare):
    @compare
    def program(run):
        kept = run.model.state_dict()["weight"].cpu()
        kept.epoch = 3
        run.train()
        return kept, vars(kept), programs.reloaded(kept).epoch


def test_loading_a_kept_state_dict_changes_nothing(compare):
    @compare
    def program(run):
        run.model.load_state_dict(best := run.keep())
        run.train()
        return best, run.model.state_dict()


def test_copies_and_files_have_plain_tensors(compare):
    @compare
    def program(run):
        torch.save(run.keep(), file := io.BytesIO())
        pickled = pickle.dumps(run.keep())
        assert b"gradquorum" not in file.getvalue() + pickled
        file.seek(0)
        copies = torch.load(file, weights_only=True), pickle.loads(pickled), copy.deepcopy(run.keep())
        run.train()
        assert {type(one["weight"]) for one in copies} == {torch.Tensor}
        return copies


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_libraries_save_current_values(compare, tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    transformers = pytest.importorskip("transformers")
    fabric = pytest.importorskip("lightning").Fabric(accelerator="cpu")

    class Model(transformers.PreTrainedModel):
        def __init__(self, weight):
            super().__init__(transformers.PretrainedConfig())
            self.post_init()
            self.weight = weight

    @compare
    def program(run):
        folder = tmp_path / run.way
        Model(run.model.weight).save_pretrained(folder, state_dict=run.keep())
        safetensors.save_file(run.keep(), folder / "direct")
        fabric.save(folder / "fabric", run.keep())
        loaded = [safetensors.load_file(folder / name) for name in ("model.safetensors", "direct")]
        return loaded, torch.load(folder / "fabric", weights_only=True)


def test_state_dict_that_outlives_its_model_keeps_no_moment_alive(compare):
    @compare
    def program(run):
        kept = run.keep()
        moment = weakref.ref(memory_of(run.optimizer.state[run.model.weight]["exp_avg"]).untyped_storage())
        run.train()
        run.optimizer.param_groups.clear()
        del run.model, run.optimizer
        assert moment() is None
        gqt.disable()
        assert type(torch.nn.Parameter(kept["weight"])) is torch.nn.Parameter
        return kept


@pytest.mark.parametrize("is_watched", [False, True])
@pytest.mark.parametrize(
    ("share", "read"),
    [
        (lambda kept: kept[1:], torch.clone),
        (lambda kept: kept.detach(), torch.clone),
        (lambda kept: kept.numpy(), torch.tensor),
        (lambda kept: torch.utils.dlpack.to_dlpack(kept), lambda capsule: torch.from_dlpack(capsule).clone()),
        (lambda kept: kept.untyped_storage(), lambda storage: torch.empty(0).double().set_(storage).clone()),
    ],
    ids=["view", "detached", "array", "capsule", "storage"],
)
def test_sharing_a_kept_tensor_suspends_deferring(compare, share, read, is_watched):
    @compare
    def program(run):
        kept = run.keep() if is_watched else run.model.state_dict()
        shared = share(kept["weight"])
        run.train(defers=False)
        seen = read(shared)
        del shared
        run.train()
        return seen, kept


def test_tensor_stops_following_a_weight_that_gets_new_memory(compare):
    @compare
    def program(run):
        kept = run.keep()
        run.model.weight.data = run.model.weight.data * 2
        run.train()
        kept["weight"].add_(1)
        run.train(1)
        array = run.model.weight.detach().numpy()
        run.train(defers=False)
        return kept, array


@pytest.mark.parametrize("is_watched", [False, True])
def test_kept_tensor_can_be_swapped(compare, is_watched):
    @compare
    def program(run):
        kept = run.keep() if is_watched else run.model.state_dict()
        torch.utils.swap_tensors(kept["weight"], other := torch.ones(2))
        run.train(defers=False)
        return kept, other


def test_undoing_makes_kept_tensors_plain(compare):
    @compare
    def program(run):
        kept = run.keep()
        if run.way == "sparsify":
            gqt.unsparsify(run.model)
        gqt.disable()
        assert type(kept["weight"]) is torch.Tensor
        return kept


@pytest.mark.slow
@pytest.mark.parametrize("fullgraph", [False, True])
def test_compiled_function_reads_current_values(compare, fullgraph):
    @compare
    def program(run):
        torch.compiler.reset()
        double = torch.compile(lambda state: state["weight"] * 2, backend="aot_eager", fullgraph=fullgraph)
        seen = [double(kept := run.keep())]
        run.optimizer.step()
        run.optimizer.step()
        seen.append(double(kept))
        torch.compiler.reset()
        return seen


def test_training_does_not_break_a_deepcopy_in_another_thread(compare):
    @compare
    def program(run):
        has_begun, may_finish = threading.Event(), threading.Event()

        class PausingMemo(dict):
            def __contains__(self, key):  # `Tensor.__deepcopy__` calls this after its first check of the class.
                has_begun.set()
                assert may_finish.wait(60)
                return super().__contains__(key)

        kept = run.model.state_dict()
        with ThreadPoolExecutor(1) as thread:
            copying = thread.submit(copy.deepcopy, kept, PausingMemo())
            try:
                assert has_begun.wait(60)
                run.train(defers=False)
            finally:
                may_finish.set()
        run.train()
        return copying.result(), kept
