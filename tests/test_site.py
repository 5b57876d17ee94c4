"""The site that `make docs` has built is complete, and its configuration refuses what it should."""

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


def test_build_when_a_name_is_added_expect_it_in_the_reference(tmp_path):
    done = build(tmp_path, "src/gradquorum/adapter.py", '__all__ += ["new"]\ndef new():\n    """Be new."""\n')
    assert done.returncode == 0, done.stderr
    site = tmp_path / "build" / "site"
    assert "Be new." in (site / "reference" / "gradquorum.adapter.new.html").read_text()
    assert "gradquorum.adapter.Thing.html#gradquorum.adapter.Thing.run" in (site / "page.html").read_text()


FAULTS = {
    "link": ("docs/page.md", "[c](gone.md)", "gone.md"),
    "link to an example": ("README.md", "\n[c](examples/gone.py)", "examples/gone"),
    "link in a docstring": ("src/gradquorum/adapter.py", '    def stop(self): "See `docs/gone.md`."', "gone.md"),
    "anchor": ("docs/page.md", "[c](../README.md#gone)", "#gone"),
    "page outside the table": ("docs/other.md", "# Other", "other.md"),
    "function": ("src/gradquorum/__init__.py", '__all__ += ["bare"]\ndef bare(): ...', "gradquorum.bare has no"),
    "method": ("src/gradquorum/adapter.py", "    def bare(self): ...", "gradquorum.adapter.Thing.bare has no"),
    "field": ("src/gradquorum/adapter.py", "    bare: int", "gradquorum.adapter.Thing.bare has no"),
    "other host": ("docs/page.md", "![c](https://example.org/c.png)", "loads from another host"),
}


@pytest.mark.parametrize(("file", "addition", "message"), FAULTS.values(), ids=FAULTS)
def test_build_when_something_is_dead_or_undocumented_expect_failure(tmp_path, file, addition, message):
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
    names = ["torch", "torch.optim", "jax", "tensorflow", "ray"]  # dir() omits them where they are not installed
    names += [name for name in dir(gq) if name not in gq.__all__]
    assert [name for name in names if not (site / "reference" / f"gradquorum.{name}.html").exists()] == []


def test_reference_has_every_name_and_member_that_python_sees(site):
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


def test_no_markup_is_left_as_text(site):
    """Python-Markdown is stricter than GitHub: it leaves a list, table or example in the wrong place as it is."""
    left = []
    for page in site.rglob("*.html"):
        article = page.read_text(encoding="utf-8").partition("<article")[2]
        text = html.unescape(re.sub(r"<(pre|code)\b.*?</\1>|<[^>]*>", "_", article, flags=re.DOTALL))
        left += [(page.name, line) for line in re.findall(r"(?m)^[ _]*(?:\* |\||>>>|#+ ).*|.*`.*", text)]
    assert left == []
