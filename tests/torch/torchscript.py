"""What `torch.jit` has exported up to PyTorch 2.13, from the modules in which it is defined.

In 2.16 only those have it. TensorBoard and the ONNX exporter still use it there, so all its tests still apply.
"""

from torch.jit._freeze import freeze
from torch.jit._script import script
from torch.jit._serialization import load, save
from torch.jit._trace import trace

__all__ = ["freeze", "load", "save", "script", "trace"]
