"""The site that `make docs` builds is complete, and the build rejects broken links and missing docstrings."""

import html
import inspect
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import gradquorum as gq

ROOT = Path(__file__).parent.parent

pytestmark = pytest.mark.slow

PROJECT = {
    "README.md": "# Home\n\n## Documentation\n\n| part | pages |\n|---|---|\n| Reference | [Page](docs/page.md) |\n",
    "CONTRIBUTING.md": "# Contributing\n",
    "CHANGELOG.md": "# Changelog\n",
    "docs/page.md": "# Page\n\n[a](../README.md#documentation) [b](../examples/one.py) `gq.adapter.Thing.run()`\n",
    "benchmarks/one/README.md": "# One\n\n[a](../../docs/page.md) ![b](plot.svg)\n",
    "benchmarks/one/plot.svg": "<svg/>",
    "examples/README.md": "# Examples\n\n[one.py](one.py) [a](../docs/page.md)\n",
    "examples/one.py": '"""An example."""\n',
    "src/gradquorum/__init__.py": '''"""A package."""
from gradquorum import adapter as adapter
__all__ = ["function"]
def function():
    """Do nothing."""
''',
    "src/gradquorum/adapter.py": '''"""An adapter."""
import a_framework_that_is_not_installed
__all__ = ["Thing"]
class Thing:
    """A thing of some `size`."""
    size: int
    def run(self):
        """Run; see ``docs/page.md``."""
''',
}


def build(folder, file="README.md", addition=""):
    """Build a small project with our configuration, after adding to one of its files."""
    pytest.importorskip("mkdocs")
    shutil.copytree(ROOT / "docs" / "site", folder / "docs" / "site")
    shutil.copy(ROOT / "mkdocs.yml", folder)
    for name, text in {**PROJECT, file: PROJECT.get(file, "") + addition}.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    command = [sys.executable, "-m", "mkdocs", "build"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=100)


def test_new_public_name_appears_in_the_reference(tmp_path):
    done = build(tmp_path, "src/gradquorum/adapter.py", '__all__ += ["new"]\ndef new():\n    """Be new."""\n')
    assert done.returncode == 0, done.stderr
    site = tmp_path / "build" / "site"
    assert "Be new." in (site / "reference" / "gradquorum.adapter.new.html").read_text()
    assert "gradquorum.adapter.Thing.html#gradquorum.adapter.Thing.run" in (site / "page.html").read_text()


FAULTS = {
    "link": ("docs/page.md", "[c](gone.md)", "gone.md"),
    "link to an example": ("README.md", "\n[c](examples/gone.py)", "examples/gone"),
    "link in a docstring": ("src/gradquorum/adapter.py", '    def stop(self): "See `docs/gone.md`."', "gone.md"),
    "link in a benchmark's page": ("benchmarks/one/README.md", "[c](../../docs/gone.md)", "gone.md"),
    "anchor": ("docs/page.md", "[c](../README.md#gone)", "#gone"),
    "page outside the table": ("docs/other.md", "# Other", "other.md"),
    "function": ("src/gradquorum/__init__.py", '__all__ += ["bare"]\ndef bare(): ...', "gradquorum.bare has no"),
    "method": ("src/gradquorum/adapter.py", "    def bare(self): ...", "gradquorum.adapter.Thing.bare has no"),
    "field": ("src/gradquorum/adapter.py", "    bare: int", "gradquorum.adapter.Thing.bare has no"),
    "other host": ("docs/page.md", "![c](https://example.org/c.png)", "loads from another host"),
}


@pytest.mark.parametrize(("file", "addition", "message"), FAULTS.values(), ids=FAULTS)
def test_build_fails_on_a_bad_link_or_a_missing_docstring(tmp_path, file, addition, message):
    done = build(tmp_path, file, addition)
    assert done.returncode != 0
    assert message in done.stderr.partition("WARNING")[2]
    assert "in strict mode" in done.stdout + done.stderr


@pytest.fixture
def site():
    if not (ROOT / "build" / "site" / "index.html").exists():
        pytest.skip("run make docs first")
    return ROOT / "build" / "site"


def test_reference_has_every_public_module(site):
    # dir() omits these if they are not installed.
    names = ["torch", "torch.optim", "jax", "tensorflow", "keras", "keras.optimizers", "ray"]
    names += [name for name in dir(gq) if name not in gq.__all__]
    assert [name for name in names if not (site / "reference" / f"gradquorum.{name}.html").exists()] == []


def test_reference_has_every_public_name_and_member(site):
    missing = []
    for module in (gq, gq.init, gq.optim, gq.typing):
        for name in module.__all__:
            page = (site / "reference" / f"{module.__name__}.{name}.html").read_text(encoding="utf-8")
            bases = getattr(getattr(module, name), "__mro__", ())
            members = {member for base in bases if base.__module__.startswith("gradquorum") for member in vars(base)}
            for member in members:
                is_method = inspect.isfunction(inspect.getattr_static(bases[0], member))
                wanted = f'id="{module.__name__}.{name}.{member}"' if is_method else member
                if not member.startswith("_") and wanted not in page:
                    missing.append(f"{name}.{member}")
    assert missing == []


def test_reference_of_the_accumulator_begins_with_tensorflows_six_methods(site):
    page = (site / "reference" / "gradquorum.SparseConditionalAccumulator.html").read_text(encoding="utf-8")
    members = re.findall(r'id="gradquorum\.SparseConditionalAccumulator\.(\w+)"', page)
    applies_and_takes = {f"{verb}{form}_grad" for verb in ("apply", "take") for form in ("", "_indexed_slices")}
    assert set(members[:6]) == {*applies_and_takes, "num_accumulated", "set_global_step"}


def test_no_markdown_is_left_unrendered(site):
    """Python-Markdown is stricter than GitHub, and leaves a misplaced list, table or example as plain text."""
    left = []
    for page in site.rglob("*.html"):
        article = page.read_text(encoding="utf-8").partition("<article")[2]
        text = html.unescape(re.sub(r"<(pre|code)\b.*?</\1>|<[^>]*>", "_", article, flags=re.DOTALL))
        left += [(page.name, line) for line in re.findall(r"(?m)^[ _]*(?:\* |\||>>>|#+ ).*|.*`.*", text)]
    assert left == []
