"""Detection of custom loading code in modules and optimizers, such as hooks and overridden methods.

Such code may modify the loaded state or raise, so `load_checkpoint` cannot fully validate a checkpoint in advance. If
there is such code, `load_checkpoint` first backs up the model and the optimizers, in case loading fails halfway.
"""

from __future__ import annotations

from collections.abc import Iterable

from torch import nn
from torch.optim import Optimizer

from gradquorum.torch import _compat

_STANDARD_MODULES = "torch.nn.modules.module", "torch.nn.modules.batchnorm", "torch.optim.", "gradquorum."
"""Loading code from these Python modules is not custom: it accepts any state with the right names and shapes."""


def converts_state(module: nn.Module) -> bool:
    """Return whether a module may rename, resize or drop `state_dict` entries before they are loaded."""
    return bool(_compat.load_hooks(module)) or _any_custom(
        [module.load_state_dict, getattr(module, _compat.LOAD_METHOD)]
    )


def may_accept_other_keys(module: nn.Module) -> bool:
    """Return whether a module may accept keys that differ from those of its own `state_dict`."""
    return converts_state(module) or bool(_compat.hooks_after_load(module))


def has_extra_state(module: nn.Module) -> bool:
    """Return whether a module overrides `set_extra_state`."""
    return _any_custom([module.set_extra_state])


def supports_hooks(optimizer: Optimizer) -> bool:
    """Return whether an optimizer supports hooks. Most optimizer wrappers do not: they skip `Optimizer.__init__`."""
    return _compat.OPTIMIZER_LOAD_HOOKS[0] in vars(optimizer)


def has_custom_loading(optimizer: Optimizer) -> bool:
    """Return whether an optimizer has methods or hooks for loading that are neither PyTorch's nor ours."""
    hooks = [hook for name in _compat.OPTIMIZER_LOAD_HOOKS for hook in vars(optimizer).get(name, {}).values()]
    return _any_custom([optimizer.load_state_dict, optimizer.__setstate__, *hooks])


def _any_custom(functions: Iterable[object]) -> bool:
    return not all(str(getattr(one, "__module__", "")).startswith(_STANDARD_MODULES) for one in functions)
