"""The public API: names, signatures, docstrings, the side effects of importing, and the README's examples."""

import importlib.util
import inspect
import itertools
import json
import re
import subprocess
import sys
from pathlib import Path

import pytest

import gradquorum as gq
from tests.interpreters import run_python

ROOT = Path(__file__).parents[2]

NAMES = [
    "SparseConditionalAccumulator",
    "ConditionalAccumulator",
    "ConditionalAccumulatorBase",
    "AccumulatorGroup",
    "GroupGradient",
    "SparseSpec",
    "DenseSpec",
    "IndexedSlices",
    "SparseGradient",
    "ApplyReceipt",
    "ApplyStatus",
    "GradQuorumError",
    "InvalidArgumentError",
    "InvalidDTypeError",
    "DeadlineExceededError",
    "CancelledError",
    "CheckpointError",
    "ClosedError",
    "ResourceExhaustedError",
    "UnavailableError",
    "UnsupportedSystemError",
    "StaleGradientWarning",
    "shared_table",
    "Window",
    "Weighted",
    "Defer",
    "SyncReplicas",
    "Parameters",
    "WorkerPool",
    "load_tables",
    "string_ids",
    "engine_name",
    "Server",
    "connect",
    "attach",
    "__version__",
]

OPTIONS = """target=None, order='arrival', compact=True, accumulate_dtype=None, on_nonfinite='keep',
    expected_workers=None, max_per_worker=None, max_bytes=None, on_full='raise', staleness='strict',
    num_threads=None, engine=None, device=None"""
TAKE = "self, num_required, name=None, *, timeout=None, exact=False"
MARKS = "worker=None, sequence=None, weight=1.0, copy=True, timeout=None"
MERGED = MARKS.replace("weight=1.0", "weight=None")  # The result of a take has a weight of its own.

SIGNATURES = {
    "Server": "address=None, *, authkey=None, max_bytes=None, checkpoint=None, checkpoint_every=30.0",
    "Server.close": "self",
    "Parameters": "group, optimizer, *, init=None, seed=0, max_norm=None, checkpoint=None, checkpoint_every=None,"
    " admit_after=1, evict_after=None",
    "Parameters.attach": "group, *, timeout=None",
    "Parameters.lookup": "self, ids, *, timeout=None, missing='init'",
    "Parameters.export_rows": "self, name, since=None",
    "load_tables": "folder",
    "WorkerPool": (
        "group, num_workers, *, batches_per_step=None, seed=None, threads_per_worker=1, worker_options=None, "
        "scratch_writes=False"
    ),
    "WorkerPool.apply": "self, gradient_of, batches, *, weight=None, prefetch=False, timeout=None",
    "Parameters.update": "self, num_required, *, timeout=None",
    "Parameters.assign": "self, name, ids, rows",
    "Parameters.contains": "self, name, ids",
    "Parameters.remove": "self, name, ids",
    "connect": "address, authkey=None, *, timeout=None",
    "attach": "shared_name, target=None, *, timeout=None",
    "SparseConditionalAccumulator": "dtype, shape=None, shared_name=None, name='sparse_conditional_accumulator',"
    f" reduction_type='MEAN', *, {OPTIONS}",
    "ConditionalAccumulator": "dtype, shape=None, shared_name=None, name='conditional_accumulator',"
    f" reduction_type='MEAN', *, {OPTIONS}",
    "AccumulatorGroup": f"members, shared_name=None, name='accumulator_group', *, {OPTIONS}",
    "SparseConditionalAccumulator.apply_grad": "self, grad_indices, grad_values, grad_shape=None, local_step=0,"
    f" name=None, *, {MARKS}",
    "SparseConditionalAccumulator.apply_indexed_slices_grad": f"self, grad, local_step=0, name=None, *, {MERGED}",
    "ConditionalAccumulator.apply_grad": f"self, grad, local_step=0, name=None, *, {MERGED}",
    "AccumulatorGroup.apply": f"self, gradients, local_step=0, *, {MERGED}",
    "AccumulatorGroup.take": "self, num_required, *, timeout=None, exact=False",
    "SparseConditionalAccumulator.take_grad": TAKE,
    "SparseConditionalAccumulator.take_indexed_slices_grad": TAKE,
    "ConditionalAccumulator.take_grad": TAKE,
}
SHARED = {
    "num_accumulated": "self, name=None",
    "set_global_step": "self, new_global_step, name=None",
    "publish": "self, step=None",
    "wait_published": "self, step, *, timeout=None",
    "worker": "self, name",
    "last_sequence": "self, worker",
    "discard": "self",
    "close": "self, for_all=False",
    "rounds": "self, num_required, *, num_rounds=None, timeout=None",
    "state_dict": "self",
    "load_state_dict": "self, state",
    "save": "self, path",
    "load": "self, path",
    "observe_arrivals": "self, num_rounds=256",
    "stats": "self",
    "save_report": "self, path, *, title=None",
    "arrivals": "self",
    "suggest_num_required": "self, *, gain=1.0",
}
CLASSES = ["SparseConditionalAccumulator", "ConditionalAccumulator", "AccumulatorGroup"]
SIGNATURES |= {f"{name}.{method}": text for name in CLASSES for method, text in SHARED.items()}
PROPERTIES = [
    "name", "global_step", "published_step", "num_undelivered", "num_deferred", "num_workers", "engine", "closed",
    "num_batches",
]  # fmt: skip


def unannotated(signature):
    """Return a signature without annotations, as text."""
    parameters = [p.replace(annotation=inspect.Parameter.empty) for p in signature.parameters.values()]
    return str(inspect.Signature(parameters))


def find(path):
    found = gq
    for part in path.split("."):
        found = getattr(found, part)
    return found


def test_all_has_the_public_names_and_no_others():
    assert sorted(gq.__all__) == sorted(NAMES)
    for name in gq.__all__:
        getattr(gq, name)


@pytest.mark.parametrize("path", SIGNATURES)
def test_public_signature_is_unchanged(path):
    expected = "(" + " ".join(SIGNATURES[path].split()) + ")"
    assert unannotated(inspect.signature(find(path))) == expected


@pytest.mark.parametrize("name", CLASSES)
def test_async_take_methods_have_the_arguments_of_take_grad(name):
    kind = getattr(gq, name)
    for method in ("submit_take", "take_async" if kind is gq.AccumulatorGroup else "take_grad_async"):
        parameters = inspect.signature(getattr(kind, method)).parameters
        assert list(parameters)[:2] == ["self", "num_required"]
        for option, default in (("timeout", None), ("exact", False)):
            assert parameters[option].kind is inspect.Parameter.KEYWORD_ONLY
            assert parameters[option].default is default


@pytest.mark.parametrize("name", CLASSES)
def test_properties_are_read_only(name):
    names = PROPERTIES + ([] if name == "AccumulatorGroup" else ["dtype", "shape", "reduction_type"])
    for attribute in names:
        found = inspect.getattr_static(getattr(gq, name), attribute)
        assert isinstance(found, property)
        assert found.fset is None


@pytest.mark.parametrize("spec", ["SparseSpec", "DenseSpec"])
def test_specs_take_dtype_shape_and_reduction(spec):
    parameters = inspect.signature(getattr(gq, spec)).parameters
    assert list(parameters)[:3] == ["dtype", "shape", "reduction_type"]
    assert parameters["reduction_type"].default == "MEAN"


TORCH_SIGNATURES = {
    "Embedding": "params, name, *, padding_idx=None",
    "StackedEmbedding": "num_embeddings, embedding_dim, *, padding_idx=None, sparse=False, device=None, dtype=None",
    "StackedEmbeddingBag": "num_embeddings, embedding_dim, *, padding_idx=None, mode='mean', sparse=False, "
    "include_last_offset=False, device=None, dtype=None",
    "KeyedEmbedding": "embedding_dim, *, init=Uniform(low=-0.05, high=0.05), seed=None, padding_idx=None, "
    "admit_after=1, evict_after=None, dtype=None, device=None",
    "KeyedEmbeddingBag": "embedding_dim, *, mode='mean', include_last_offset=False, "
    "init=Uniform(low=-0.05, high=0.05), seed=None, padding_idx=None, admit_after=1, evict_after=None, dtype=None, "
    "device=None",
    "EmbeddingBag": "params, name, *, mode='mean', include_last_offset=False, padding_idx=None",
    "make_parameters": "model, optimizer, *, num_workers=None, reduction_type='MEAN_BY_COUNT', init=None, seed=0,"
    " max_norm=None, checkpoint=None, checkpoint_every=None, **options",
    "make_replica": "model, params, *, whole=()",
    "fetch": "replica, ids=()",
    "freeze": "model",
    "fuse": "model",
    "save_checkpoint": "folder, model, optimizer=None, *, extra=None",
    "load_checkpoint": "folder, model, optimizer=None",
    "load_parameters": "model, params",
}


@pytest.mark.frameworks
@pytest.mark.parametrize("name", TORCH_SIGNATURES)
def test_torch_name_is_exported_and_documented_and_keeps_its_signature(name):
    adapter = pytest.importorskip("gradquorum.torch")
    assert name in adapter.__all__
    assert f"`{name}`" in (ROOT / "docs" / "api.md").read_text(encoding="utf-8")
    assert unannotated(inspect.signature(getattr(adapter, name))) == f"({TORCH_SIGNATURES[name]})"


def public_objects():
    for name in gq.__all__:
        found = getattr(gq, name)
        if not inspect.isclass(found):
            continue
        yield name, found
        for attribute, member in inspect.getmembers(found):
            if attribute.startswith("_") or not (inspect.isroutine(member) or isinstance(member, property)):
                continue
            owner = next(c for c in found.__mro__ if attribute in vars(c))
            if owner.__module__.startswith("gradquorum"):
                yield f"{name}.{attribute}", member


OBJECTS = dict(public_objects())


@pytest.mark.parametrize("path", OBJECTS)
def test_public_object_has_a_docstring(path):
    assert inspect.getdoc(OBJECTS[path])


SHOWN = {
    "Parameters": [
        "assign",
        "attach",
        "close",
        "contains",
        "export",
        "export_rows",
        "extra",
        "load",
        "lookup",
        "num_batches",
        "num_rows",
        "positions",
        "remove",
        "save",
        "step",
        "update",
    ],
    "Server": ["accumulator", "address", "close", "group"],
    "SyncReplicas": ["close", "closed", "group", "load_state_dict", "params", "rounds", "run", "state_dict", "worker"],
}


@pytest.mark.parametrize("name", SHOWN)
def test_class_exposes_only_its_intended_public_attributes(name):
    assert [attribute for attribute in dir(getattr(gq, name)) if not attribute.startswith("_")] == SHOWN[name]


DOCUMENTED = {
    "apply_grad": ["Args:", "Returns:", "Raises:"],
    "apply_indexed_slices_grad": ["Args:", "Raises:"],
    "apply": ["Args:", "Raises:"],
    "take_grad": ["Args:", "Returns:", "Raises:"],
    "take": ["Args:", "Returns:", "Raises:"],
    "take_indexed_slices_grad": ["Raises:"],
    "set_global_step": ["Raises:"],
    "wait_published": ["Raises:"],
    "discard": ["Raises:"],
    "close": ["Returns:"],
}


@pytest.mark.parametrize("name", CLASSES)
def test_methods_document_what_they_return_and_raise(name):
    for method, sections in DOCUMENTED.items():
        if hasattr(getattr(gq, name), method):
            documentation = inspect.getdoc(getattr(getattr(gq, name), method))
            refers = re.search(r"(Arguments|errors|options)[^.]*`\w+", documentation)
            for section in sections:
                assert section in documentation or refers, f"{name}.{method} lacks {section}"


def test_classes_document_their_arguments_and_an_example():
    for name in CLASSES:
        documentation = inspect.getdoc(getattr(gq, name))
        assert "Args:" in documentation or "of `SparseConditionalAccumulator`" in documentation
        assert "Example:" in documentation


def output_of(code, *options):
    return run_python(*options, "-c", code).stdout


def test_import_loads_no_framework_and_nothing_heavy():
    # The benchmarks measure the import time.
    code = (
        "import json, logging, sys, numpy; own = {*sys.modules}; from gradquorum import AccumulatorGroup, connect; "
        "print(json.dumps([*{*sys.modules} - own]))"
    )
    loaded = {name.split(".")[0] for name in json.loads(output_of(code))}
    heavy = {
        "torch",
        "tensorflow",
        "jax",
        "ray",
        "ml_dtypes",
        "asyncio",
        "inspect",
        "dataclasses",
        "safetensors",
        "socket",
        "click",
        "rich",
        "multiprocessing",
        "hypothesis",
    }
    assert not loaded & heavy


def test_import_loads_no_code_for_statistics_reports_or_checkpoints():
    loaded = output_of("import sys; from gradquorum import AccumulatorGroup, connect; print(*sys.modules)").split()
    lazy = ("gradquorum.core.rounds.stats", "gradquorum.api.report", "gradquorum.core.checkpoint")
    assert [name for name in loaded if name.startswith(lazy)] == []


def test_import_prints_nothing_and_does_not_warn():
    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", "from gradquorum import *"], capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_import_starts_no_thread():
    assert output_of("import threading; from gradquorum import *; print(threading.active_count())").strip() == "1"


def test_version_and_engine_name_are_valid():
    assert re.fullmatch(r"\d+\.\d+\.\d+\S*", gq.__version__)
    assert gq.engine_name in ("native", "reference")


def examples_of(page):
    """Return `(code, output)` for each Python block of a page that is followed by an output block."""
    text = (ROOT / page).read_text(encoding="utf-8")
    blocks = re.findall(r"^```(\w*)\n(.*?)^```", text, re.MULTILINE | re.DOTALL)
    return [
        (code, output)
        for (language, code), (following, output) in itertools.pairwise(blocks)
        if language == "python" and following in ("", "text", "console", "output")
    ]


def test_readme_examples_print_the_documented_output():
    examples = examples_of("README.md") + examples_of("docs/accumulator.md")
    assert examples
    for code, output in examples:
        assert output_of(code, "-W", "error::UserWarning").split() == output.split()


def test_dir_lists_only_public_names():
    adapters = {name for name in ("jax", "ray", "tensorflow", "torch") if importlib.util.find_spec(name)}
    assert set(dir(gq)) == {*gq.__all__, "init", "metrics", "optim", "typing", *adapters}
    assert dict(inspect.getmembers(gq)).keys() >= {*dir(gq)}  # `help` does this, so it must not need missing packages.
