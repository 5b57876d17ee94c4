"""JAX support: `apply_grad` and `take_grad`, which also work inside `jax.jit`, and gradient accumulation for optax.

`import gradquorum.jax as gqj` imports JAX; `import gradquorum` does not.

An accumulator's own methods already accept JAX arrays, and sparse matrices in JAX's BCOO format. Unlike those methods,
the functions in this module also work while JAX traces a function, and they return JAX arrays.
"""

try:
    import jax as _jax  # noqa: F401
except ModuleNotFoundError as error:
    if error.name != "jax":
        raise
    raise ModuleNotFoundError("gradquorum.jax needs JAX; install it with: pip install jax", name="jax") from error

from gradquorum.core.system.lazy_names import set_public_module as _set_public_module
from gradquorum.jax.gradients import apply_grad, as_bcoo, take_bcoo, take_grad
from gradquorum.jax.multi_steps import MultiSteps, MultiStepsState
from gradquorum.jax.row_steps import apply_updates

__all__ = ["MultiSteps", "MultiStepsState", "apply_grad", "apply_updates", "as_bcoo", "take_bcoo", "take_grad"]

_set_public_module(__name__, map(globals().get, __all__))
