"""Find out what each test of a source tree uses, without importing anything."""

import ast
import collections
import hashlib
import re
from pathlib import PurePosixPath

SUPPLIED = {
    "available_engines",
    "configure_process",
    "is_linux",
    "is_windows",
    "ray_cluster",
    "ray_pool",
    "smaller_tables_wait",
}
"""These names set up where a test runs. `harness.py` supplies them, so their old definitions do not count."""

_SCOPES = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)
_IMPORTS = (ast.Import, ast.ImportFrom)


def _imports(node):
    """Yield each name that an import binds, with the dotted path that it stands for."""
    for alias in node.names:
        if isinstance(node, ast.ImportFrom):
            yield alias.asname or alias.name, f"{node.module}.{alias.name}"
        else:
            yield alias.asname or alias.name, alias.name


def _bound_names(node):
    if isinstance(node, _SCOPES):
        return {node.name}
    if isinstance(node, _IMPORTS):
        return {name for name, _ in _imports(node)}
    if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
        return {node.id}
    if isinstance(node, ast.comprehension):
        return set()
    return {name for child in ast.iter_child_nodes(node) for name in _bound_names(child)}


class Statement(ast.NodeVisitor):
    """A top-level statement, and the names and strings in it."""

    def __init__(self, file, node):
        self.file, self.node = file, node
        self.is_main = isinstance(node, ast.If) and "__name__" in ast.unparse(node.test)
        self.binds = set() if self.is_main else _bound_names(node)
        self.is_test = file.name.startswith("test_") and any(name.startswith(("test", "Test")) for name in self.binds)
        self.names, self.attributes, self.strings, self.imports = set(), set(), set(), {}
        self.visit(node)
        # The code has no comments, docstrings or `match=`, and a test has no name.
        self.code = ast.unparse(node)
        if self.is_test:
            self.code = re.sub(r"def test\w+", "def test", self.code)
        self.imports.update(re.findall(r"(\w+) = pytest\.importorskip\('(gradquorum[\w.]*)'", self.code))
        self.decorators = [ast.unparse(one) for one in getattr(node, "decorator_list", [])]
        decorators = " ".join(self.decorators)
        self.is_fixture = "pytest.fixture" in decorators
        self.is_implicit = "autouse=True" in decorators or "pytestmark" in self.binds

    def visit_Name(self, node):
        self.names.add(node.id)

    def visit_Attribute(self, node):
        parts = []
        while isinstance(node, ast.Attribute):
            parts.insert(0, node.attr)
            node = node.value
        if isinstance(node, ast.Name):
            self.names.add(".".join([node.id, *parts]))
            self.attributes.update(parts[1:] if node.id == "self" else parts)
        else:
            self.attributes.update(parts)
            self.visit(node)

    def visit_Import(self, node):
        self.imports.update(_imports(node))

    def visit_ImportFrom(self, node):
        self.imports.update(_imports(node))

    def visit_Expr(self, node):
        if isinstance(node.value, ast.Constant):
            node.value.value = ""
        self.generic_visit(node)

    def visit_Call(self, node):
        self.generic_visit(node)
        node.keywords = [keyword for keyword in node.keywords if keyword.arg != "match"]
        match node.args:
            case [ast.Name() | ast.Attribute() as owner, ast.Constant(str(name)), *_]:
                if ast.unparse(node.func).endswith("attr"):
                    self.names.add(f"{ast.unparse(owner)}.{name}")

    def visit_Constant(self, node):
        if not isinstance(node.value, str):
            return
        self.strings.add(node.value)
        # The string may be a program for a child process, or a part of one.
        self.attributes.update(re.findall(r"(?:^|\.)(_\w+)", node.value))
        self.names.update(re.findall(r"\b(?:gradquorum|tests)(?:\.\w+)+\b(?! import)", node.value))
        for module, names in re.findall(r"from ([\w.]+) import ([\w, ]+)", node.value):
            self.names.update(f"{module}.{name}" for name in re.findall(r"(?:^|, )(\w+)", names))

    @property
    def arguments(self):
        return {one.arg for one in self.node.args.args} if hasattr(self.node, "args") else set()


def _statements(file, text):
    for node in ast.parse(text).body:
        if isinstance(node, _IMPORTS):  # One import may have both public and private names.
            for alias in node.names:
                yield Statement(file, type(node)(**vars(node) | {"names": [alias]}))
        elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
            yield Statement(file, node)


class Sources:
    """The statements of a tree's tests, examples and benchmarks, and which of them uses which."""

    def __init__(self, root):
        self.files = {}
        self._definitions = collections.defaultdict(list)
        self._scripts = collections.defaultdict(list)
        for folder in ("tests", "examples", "benchmarks"):
            for path in sorted((root / folder).rglob("*.py")):
                file = PurePosixPath(path.relative_to(root).as_posix())
                self.files[file] = list(_statements(file, path.read_bytes()))
                if not file.name.startswith("test_"):
                    self._scripts[file.name].append(file)
                if folder == "examples":
                    self._scripts[file.stem].append(file)
        self._modules = {".".join(file.with_suffix("").parts): file for file in self.files}
        self.statements = [one for statements in self.files.values() for one in statements]
        for one in self.statements:
            for name in one.binds:
                self._definitions[one.file, name].append(one)
        self.tests = {f"{one.file}::{min(one.binds)}": one for one in self.statements if one.is_test}
        self._uses = {one: {use for use in self._find_uses(one) if not use.binds & SUPPLIED} for one in self.statements}
        pages = "".join(page.read_text("utf-8") for page in sorted([*root.glob("README.md"), *root.glob("docs/*.md")]))
        self._manual = "".join(re.findall(r"```.*?```", pages, re.DOTALL))

    def paths(self, statement):
        """Return the dotted paths in a statement, with the imported names spelled out."""
        paths = set(statement.imports.values())
        for name in statement.names:
            first, dot, rest = name.partition(".")
            sources = [statement, *self._definitions.get((statement.file, first), [])]
            module = next((one.imports[first] for one in sources if first in one.imports), first)
            paths.add(module + dot + rest)
        return paths

    def _program(self, file):
        return [one for one in self.files[file] if not one.is_test]

    def _visible_files(self, file):
        """Return the files in which pytest looks for fixtures, nearest first."""
        return [file, *(folder / "conftest.py" for folder in file.parents)]

    def _find_uses(self, statement):
        file = statement.file
        yield from self._find_fixtures(statement)
        for name in {name.partition(".")[0] for name in statement.names} - statement.arguments:
            yield from self._definitions.get((file, name), [])

        for path in self.paths(statement):
            parts = path.split(".")
            for end in range(1, len(parts)):
                if module := self._modules.get(".".join(parts[:end])):
                    yield from self._definitions.get((module, parts[end]), [])
            if path in self._modules and path not in statement.imports.values():
                yield from self._program(self._modules[path])

        for text in statement.strings:
            scripts = self._scripts.get(text.rpartition("/")[2], [])
            for script in [one for one in scripts if one.parent == file.parent] or scripts:
                yield from self._program(script)
            neighbor = self._modules.get(".".join([*file.parent.parts, text]))
            if neighbor and any(one.is_main for one in self.files[neighbor]):  # It may be run with `python -m`.
                yield from self._program(neighbor)
        if re.search(r"(?<!Path\()(?<!\.)__file__", statement.code):
            yield from (one for one in self.files[file] if one.is_main)
        if statement.code.endswith(("= {}", "= []")):  # It may be a registry that a decorator of this file fills.
            for one in self._program(file):
                if any((file, decorator.partition("(")[0]) in self._definitions for decorator in one.decorators):
                    yield one

    def _find_fixtures(self, statement):
        file = statement.file
        fixtures = statement.arguments if statement.is_test or statement.is_fixture else set()
        if re.search("usefixtures|getfixturevalue", statement.code):
            fixtures |= statement.strings
        for name in fixtures:
            found = (one for place in self._visible_files(file) for one in self._definitions.get((place, name), []))
            yield from [one for one in found if one is not statement and (one.is_fixture or one.imports)][:1]
        if statement.is_test:
            for place in self._visible_files(file):
                yield from (one for one in self.files.get(place, []) if one.is_implicit)

    def reached_from(self, statement):
        """Return a statement with all the helpers, fixtures and scripts that it uses, directly or not."""
        reached, new = set(), {statement}
        while new:
            reached |= new
            new = {use for one in new for use in self._uses[one]} - reached
        return reached

    def fingerprint(self, test):
        """Return a value that is the same for tests that run the same code, wherever that code is."""
        reached = self.reached_from(test)
        codes = {one.code for one in reached if not one.code.startswith("from tests")}
        if any(text.endswith(".md") for one in reached for text in one.strings):
            codes.add(self._manual)
        return hashlib.sha256("\n".join(sorted(codes)).encode()).digest()
