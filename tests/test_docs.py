"""The examples in the documentation do what it says, its links lead somewhere, and it stays short."""

import doctest
import re
from pathlib import Path

import pytest

import gradquorum as gq
from gradquorum.targets.process.protocol import messages

ROOT = Path(__file__).parent.parent
DOCS = ROOT / "docs"
PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", ROOT / "CHANGELOG.md", *sorted(DOCS.glob("*.md"))]


@pytest.mark.parametrize("name", ["staleness.md", "checkpoints.md", "parameters.md", "keyed.md"])
def test_examples_print_what_the_page_says(name):
    if name == "checkpoints.md":
        pytest.importorskip("safetensors")
    text = (DOCS / name).read_text(encoding="utf-8")
    text = re.sub(r"^## In PyTorch$.*?(?=^## )", "", text, flags=re.MULTILINE | re.DOTALL)  # tests/torch runs that
    done = doctest.DocTestRunner().run(
        doctest.DocTestParser().get_doctest(text, {"__name__": "__main__"}, name, None, 0)
    )
    assert done.attempted > 5
    assert not done.failed


def test_overview_names_everything_at_the_top_level():
    words = set(re.findall(r"\w+", (DOCS / "api.md").read_text()))
    names = {name for name in gq.__all__ if not name.startswith("_")} | {status.name for status in gq.ApplyStatus}
    assert names - words == set()


def test_internals_list_the_messages_of_the_server():
    page = (DOCS / "internals.md").read_text(encoding="utf-8")
    section = page.partition("## Wire format of the server")[2].partition("\n## ")[0]
    kinds = [kind for kind in vars(messages).values() if isinstance(kind, type) and issubclass(kind, messages.Struct)]
    tags = {kind.__name__: kind.__struct_config__.tag for kind in kinds if kind is not messages.Struct}
    listed = {name: int(tag) for tag, name in re.findall(r"(\d+)\s`([A-Z]\w+)`", section)}
    assert listed == {name: tag for name, tag in tags.items() if tag is not None}
    assert f"version {messages.VERSION}," in section


def prose_of(page):
    """Return the text of a page without its blocks of code."""
    return re.sub(r"^ *```.*?^ *```", "", page.read_text(encoding="utf-8"), flags=re.MULTILINE | re.DOTALL)


def anchors_of(page):
    """Return the anchors that GitHub makes of a page's headings."""
    headings = re.findall(r"^#+ (.*)", prose_of(page), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def broken_links(page):
    broken = []
    for link in re.findall(r"\]\((?!\w+:)([^)\s]+)\)", re.sub(r"`[^`]*`", "", prose_of(page))):
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page
        if not target.exists() or (anchor and anchor not in anchors_of(target)):
            broken.append(link)
    return broken


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_relative_links_and_anchors_resolve(page):
    assert broken_links(page) == []


def test_broken_links_are_found(tmp_path):
    (tmp_path / "other.md").write_text("## `jit`, in: and out\n```sh\n# comment\n```\n")
    page = tmp_path / "page.md"
    good = "[a](#top) [`b`](other.md#jit-in-and-out) [c](https://example.org) `table[0](x)`"
    page.write_text(f"# Top\n{good} [d](gone.md) [e](#bottom) [f](other.md#comment)\n")
    assert broken_links(page) == ["gone.md", "#bottom", "other.md#comment"]


def test_readme_is_under_a_thousand_words():
    assert len((ROOT / "README.md").read_text(encoding="utf-8").split()) < 1000


def test_readme_links_to_every_page():
    readme = prose_of(ROOT / "README.md")
    assert [page.name for page in DOCS.glob("*.md") if f"(docs/{page.name})" not in readme] == []
