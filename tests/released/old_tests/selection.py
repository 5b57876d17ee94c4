"""Choose the tests of a release that use only public names.

Only the release's own source and record decide what is private. Today's package has no say, so a private name can be
renamed freely, and a test of a public name that was removed still runs, and fails.
"""

import itertools
import re

from tests.released.old_tests.sources import SUPPLIED, Sources

SELECTED = "are selected"
PRIVATE = "use private names"
REPEATED = "are identical to a newer test"
TOOLS = "test the build or the project's tools"
STARTS_RAY = "start Ray without `local_cluster`"

_TOOLS = re.compile(
    r"tests/(benchmarks|fuzz|install|released)/"
    r"|/test_(benchmarks|instruction_counts|site|tiers)\.py"
    r"|::test_every_named_block_is_used_by_a_test"
)
_STARTS_RAY = re.compile(r"Cluster\(initialize_head|ray\.init\(address=\W+local")


class Release:
    """The exported tree of a release. `record` has the public names of each public module."""

    def __init__(self, root, record):
        self.root, self.sources = root, Sources(root)
        self._public = {*record, *(f"{module}.{name}" for module, names in record.items() for name in names)}
        self._modules, self._underscored = set(), set()
        for file in (root / "src").rglob("*.py"):
            self._modules.add(".".join(file.relative_to(root / "src").with_suffix("").parts).removesuffix(".__init__"))
            definitions = re.findall(r"(?:def|class) (_[^\W_]\w*)|\b(_[^\W_]\w*)(?: =|:|,)", file.read_text("utf-8"))
            self._underscored.update(map("".join, definitions))
        self._private = {one for one in self.sources.statements if self.private_names(one)}

    def _is_private_path(self, path):
        prefixes = itertools.accumulate(path.split("."), "{}.{}".format)
        enters_private_module = any(one in self._modules and one not in self._public for one in prefixes)
        return enters_private_module or re.match(r"gradquorum\b.*\.(_[^_]|__file__)", path)

    def private_names(self, statement):
        """Return the private names in the statement itself. Whatever an example uses is public."""
        if statement.file.is_relative_to("examples"):
            return set()
        if statement.file.is_relative_to("tests/forking"):  # It imports nothing of ours, but has names like `os._exit`.
            return set()
        paths = set(filter(self._is_private_path, self.sources.paths(statement)))
        paths = {path for path in paths if path.rpartition(".")[2] not in SUPPLIED}
        return paths | (statement.attributes & self._underscored) | (statement.strings & {"src"})

    def _is_private(self, statement):
        return not self._private.isdisjoint(self.sources.reached_from(statement))

    def select(self, seen):
        """Return the verdict on each test, and add the fingerprints of the selected tests to `seen`."""
        verdicts = {}
        for name, test in self.sources.tests.items():
            if _TOOLS.search(name):
                verdicts[name] = TOOLS
            elif self._is_private(test):
                verdicts[name] = PRIVATE
            elif any(_STARTS_RAY.search(one.code) for one in self.sources.reached_from(test)):
                verdicts[name] = STARTS_RAY
            elif (fingerprint := self.sources.fingerprint(test)) in seen:
                verdicts[name] = REPEATED
            else:
                verdicts[name] = SELECTED
                seen.add(fingerprint)
        return verdicts

    def untested_examples(self, verdicts, seen):
        """Yield the examples that no test with only public names runs, unless their fingerprints are in `seen`."""
        tests = [self.sources.tests[name] for name, verdict in verdicts.items() if verdict in (SELECTED, REPEATED)]
        tested = {one.file for test in tests if "soak_only" not in test.code for one in self.sources.reached_from(test)}
        for file, statements in self.sources.files.items():
            fingerprint = tuple(one.code for one in statements)
            if file.is_relative_to("examples") and file not in tested and fingerprint not in seen:
                seen.add(fingerprint)
                yield str(file)

    def _stand_in(self, statement):
        """Return the line that takes the place of a statement, or None if the statement stays."""
        if supplied := statement.binds & SUPPLIED:
            return f"from harness import {', '.join(supplied)}"
        if "pytest_plugins" in statement.binds:  # A plugin loses only its private hooks.
            return None
        if self._is_private(statement):  # Its names stay bound, because other files import them.
            return " = ".join([*(name for name in statement.binds if "." not in name), "None"])
        return None

    def drop_private_statements(self):
        """Take out what uses private names, so that the files import. All else keeps its text and its line number."""
        for file, statements in self.sources.files.items():
            if file.is_relative_to("examples"):
                continue
            lines = (self.root / file).read_text("utf-8").split("\n")
            for end, group in itertools.groupby(statements, lambda one: one.node.end_lineno):
                stand_ins = {one: self._stand_in(one) for one in group}
                if any(stand_ins.values()):
                    node = next(iter(stand_ins)).node
                    start = min(one.lineno for one in [node, *getattr(node, "decorator_list", [])])
                    line = "; ".join(new or one.code for one, new in stand_ins.items())
                    lines[start - 1 : end] = [line] + [""] * (end - start)
            (self.root / file).write_text("\n".join(lines), "utf-8")
