"""PyTorch gradients in and out of accumulators, replicas of models on `Parameters`, and micro-batches.

`import gradquorum.torch as gqt` loads PyTorch; `import gradquorum` does not.

The accumulators themselves accept tensors and sparse COO gradients in place of arrays. The functions here also accept
parameters, and return tensors.
"""

import importlib as _importlib
import typing as _typing

try:
    import torch as _torch  # noqa: F401
except ModuleNotFoundError as error:
    if error.name != "torch":
        raise
    raise ModuleNotFoundError(
        "gradquorum.torch needs PyTorch; install it with: pip install torch", name="torch"
    ) from error

from gradquorum.api.legacy_names import set_public_module as _set_public_module
from gradquorum.core.engine import share_openmp_threads as _share_openmp_threads
from gradquorum.torch.assignment import assign_grads
from gradquorum.torch.checkpoints.folder import load_checkpoint, save_checkpoint
from gradquorum.torch.clipping import clip_grad_norm_
from gradquorum.torch.freezing import freeze
from gradquorum.torch.gradients import apply_grad, take_grad
from gradquorum.torch.micro_batches.accumulator import MicroBatchAccumulator
from gradquorum.torch.modules import module_specs
from gradquorum.torch.nn.embeddings import Embedding, EmbeddingBag
from gradquorum.torch.nn.fuse import fuse
from gradquorum.torch.nn.keyed import KeyedEmbedding, KeyedEmbeddingBag
from gradquorum.torch.nn.sparsify import sparsify, unsparsify
from gradquorum.torch.pool.pool import WorkerPool
from gradquorum.torch.replicas.parameters import load_parameters, make_parameters
from gradquorum.torch.replicas.replica import fetch, make_replica

__all__ = [
    "Embedding",
    "EmbeddingBag",
    "KeyedEmbedding",
    "KeyedEmbeddingBag",
    "MicroBatchAccumulator",
    "WorkerPool",
    "apply_grad",
    "assign_grads",
    "clip_grad_norm_",
    "fetch",
    "freeze",
    "fuse",
    "load_checkpoint",
    "load_parameters",
    "make_parameters",
    "make_replica",
    "module_specs",
    "save_checkpoint",
    "sparsify",
    "take_grad",
    "unsparsify",
]

_set_public_module(__name__, map(globals().get, __all__))
_share_openmp_threads()  # PyTorch's

if _typing.TYPE_CHECKING:
    from gradquorum.torch import optim as optim
else:

    def __getattr__(name: str) -> object:
        """Load `optim` when it is first named: it imports PyTorch's compiler, which takes a second."""
        if name == "optim":
            return _importlib.import_module("gradquorum.torch.optim")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
