"""The folders of the benchmarks are layers: the pages, the benchmarks, and the harness."""

import ast
import collections
import graphlib

from tests.interpreters import ROOT


def imports_by_folder():
    """Return the other folders that each folder imports, also inside functions."""
    imports = collections.defaultdict(set)
    for file in (ROOT / "benchmarks").glob("*/**/*.py"):
        folder = file.relative_to(ROOT).parts[1]
        for node in ast.walk(ast.parse(file.read_bytes())):
            if isinstance(node, ast.ImportFrom) and node.module.startswith("benchmarks."):
                imports[folder] |= {node.module.split(".")[1]} - {folder}
    return imports


def test_folders_import_only_lower_layers():
    imports = imports_by_folder()
    assert imports["harness"] == set()
    assert [folder for folder, imported in imports.items() if "pages" in imported] == []
    graphlib.TopologicalSorter(imports).prepare()  # This raises if there is a cycle.
