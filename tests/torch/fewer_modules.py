"""Makes it cheap to patch PyTorch again and again, as only tests do."""

import sys
from types import ModuleType

from gradquorum.torch import patches


class FewerModules:
    """A stand-in for `patches.sys` that omits the libraries' modules in which `Patches.rebind` has nothing to replace.

    There are thousands of those, and this searches each only once.
    """

    def __init__(self):
        functions = [one for one in vars(patches).values() if isinstance(one, patches.ImportedFunction)]
        self._patched = {id(form) for one in functions for form in (one.original, one.wrapper)}
        self._omitted = set()
        self._omit_new_modules()  # Forked processes then share the result.

    @property
    def modules(self):
        self._omit_new_modules()
        return {name: sys.modules.get(name) for name in sys.modules.keys() - self._omitted}

    def _omit_new_modules(self):
        for name in sys.modules.keys() - self._omitted:
            module = sys.modules.get(name)
            if type(module) is not ModuleType or name.startswith(("tests.", "gradquorum.", "__main__")):
                continue
            if "__file__" in vars(module) and self._patched.isdisjoint(map(id, vars(module).values())):
                self._omitted.add(name)
