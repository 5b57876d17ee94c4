"""The public API as plain data: names with their signatures, and the command-line flags."""

import enum
import importlib
import inspect
import re

import click

from gradquorum.cli.app import gradquorum as command_line

MODULES = {
    "gradquorum": None,
    "gradquorum.typing": None,
    "gradquorum.metrics": None,
    "gradquorum.ray": None,
    "gradquorum.optim": None,
    "gradquorum.init": None,
    "gradquorum.torch": "torch",
    "gradquorum.torch.optim": "torch",
    "gradquorum.jax": "jax",
    "gradquorum.tensorflow": "tensorflow",
    "gradquorum.keras": "keras",
    "gradquorum.keras.optimizers": "keras",
}
"""The public modules, with the framework that importing each needs."""
_SPECIAL = re.compile(r"__(a?enter|a?exit|call|[gs]etitem|iter|len|bool|array|iadd|isub)__")


def framework_of(module_name):
    """Return the framework that importing any of our modules needs, or None."""
    return next((part for part in module_name.split(".")[1:2] if part in MODULES.values()), None)


def public_objects(module_name):
    module = importlib.import_module(module_name)
    things = {name: getattr(module, name) for name in module.__all__}
    return {name: one for name, one in things.items() if not _is_reexported(one)}


def _is_reexported(thing):
    """Return whether this is a module, or a name that we only re-export from PyTorch or Keras."""
    return inspect.ismodule(thing) or (getattr(thing, "__module__", None) or "").startswith(("torch.", "keras."))


def names(module_name):
    """Return the description of each public name of a module and of each member of its classes, by dotted path."""
    found = {}
    for name, thing in public_objects(module_name).items():
        found[name] = _describe(thing)
        for base in thing.__mro__ if inspect.isclass(thing) else ():
            if base.__module__.startswith("gradquorum"):
                members = [one for one in vars(base) if not one.startswith("_") or _SPECIAL.fullmatch(one)]
                found |= {f"{name}.{member}": _describe(getattr(thing, member)) for member in members}
    return found


def _describe(thing):
    if isinstance(thing, enum.Enum):
        return {"kind": f"member {thing.value!r}"}
    if not (inspect.isclass(thing) or inspect.isfunction(thing) or inspect.ismethod(thing)):
        return {"kind": "value"}
    kind = "class" if inspect.isclass(thing) else "coroutine" if inspect.iscoroutinefunction(thing) else "function"
    if isinstance(thing, enum.EnumType):
        return {"kind": kind}
    try:
        parameters = inspect.signature(thing).parameters.values()
    except ValueError:  # Some errors and arrays inherit their constructor from a built-in class.
        return {"kind": kind}
    described = {"kind": kind, "positional": [], "keyword": []}
    for one in parameters:
        text = re.sub(" at 0x[0-9a-fA-F]+", "", str(one.replace(annotation=one.empty)))
        described["keyword" if one.kind in (one.KEYWORD_ONLY, one.VAR_KEYWORD) else "positional"].append(text)
    return described


def still_works(old, new):
    """Return whether the new signature accepts every call that the old signature did, with the same defaults."""
    if new is None or new["kind"] != old["kind"]:
        return False
    if "positional" not in old:
        return True
    old, new = _without_variadic_names(old), _without_variadic_names(new)
    before, now = old["positional"] + old["keyword"], new["positional"] + new["keyword"]
    added = [text for text in now if text not in before]
    return (
        new["positional"][: len(old["positional"])] == old["positional"]
        and all(text in now for text in before)
        and all("=" in text or text.startswith("*") for text in added)
    )


def _without_variadic_names(described):
    """Drop the names of `*arguments` and `**options`, because callers cannot refer to them."""
    return {key: [re.sub(r"^(\*+)\w+", r"\1", text) for text in described[key]] for key in ("positional", "keyword")}


def flags():
    """Return the type and default of each flag, by command and flag."""
    found = {}
    for name, command in {"": command_line, **command_line.commands}.items():
        for option in command.params:
            kind = option.type
            default = option.default if isinstance(option.default, (int, float, str)) and option.default else None
            limits = (
                list(kind.choices)
                if isinstance(kind, click.Choice)
                else [getattr(kind, "min", None), getattr(kind, "max", None)]
            )
            entry = {"type": kind.name, "limits": limits, "default": default, "required": option.required}
            found |= {f"{name} {flag}".strip(): entry for flag in option.opts + option.secondary_opts}
    return found
