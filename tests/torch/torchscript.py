"""The functions that `torch.jit` exports up to PyTorch 2.13, imported from the modules that define them.

PyTorch 2.16 has them only in those modules. Its TensorBoard and ONNX exporters still use TorchScript, so our
TorchScript tests still apply.
"""

from torch.jit._freeze import freeze
from torch.jit._script import script
from torch.jit._serialization import load, save
from torch.jit._trace import trace

__all__ = ["freeze", "load", "save", "script", "trace"]
