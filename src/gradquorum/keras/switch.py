"""`enable`, which makes Keras's classes create our optimizers. It is this package's only patch of Keras."""

from contextlib import AbstractContextManager, ExitStack

import keras

from gradquorum.keras import optimizers, report

_is_enabled = False


def enable() -> AbstractContextManager[object]:
    """Make Keras's `SGD`, `Adagrad`, `RMSprop`, `Adam` and `AdamW` create our optimizers from now on.

    This includes optimizers from a string, a config or a loaded model, but not your own subclasses. They are saved as
    Keras's. ``gradquorum run --keras`` calls this in each of a program's processes.

    Returns:
        A context manager that restores the previous state on exit. Using it is optional.
    """
    global _is_enabled
    block = ExitStack()
    block.callback(enable if _is_enabled else disable)
    keras.optimizers.Optimizer.__new__ = staticmethod(_new)
    _is_enabled = True
    return block


def disable() -> None:
    """Make Keras's classes create their own optimizers again. Existing optimizers stay as they are."""
    global _is_enabled
    _is_enabled = False  # `_new` stays, because Python cannot restore an inherited `object.__new__`.


def _new(cls: type[keras.Optimizer], *args: object, **kwargs: object) -> keras.Optimizer:
    if _is_enabled and cls is not keras.optimizers.Optimizer:  # Keras creates one of those when it saves.
        cls = _STAND_INS.get(cls, cls)
        report.optimizer_classes.add(cls)
    inherited = super(keras.optimizers.Optimizer, cls).__new__
    return inherited(cls) if inherited is object.__new__ else inherited(cls, *args, **kwargs)


def _stand_in(name: str) -> type:
    """Return a subclass of our optimizer whose instances are saved and pickled as Keras's."""
    theirs = getattr(keras.optimizers, name)
    members = {"_gradquorum_saved_as": theirs, "_unpickle_model": getattr(theirs, "_unpickle_model", None)}
    kind = globals()[name] = type(name, (getattr(optimizers, name),), members)  # Pickle looks the class up here.
    return kind


_STAND_INS = {}
if keras.backend.backend() == "tensorflow":
    _STAND_INS = {getattr(keras.optimizers, name): _stand_in(name) for name in report.NAMES}
