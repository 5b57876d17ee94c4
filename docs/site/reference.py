"""MkDocs hooks that add a page for each public module and name, and warn about missing docstrings."""

import json
import logging
import re
from pathlib import Path

import griffe
from mkdocs.structure.files import File

log = logging.getLogger("mkdocs.hooks.reference")

CODE_SPAN = re.compile(r"<(a|autoref|pre|h\d)\b.*?</\1>|<code>(?P<name>[\w.]+)(\([^<]*\))?</code>", re.DOTALL)
"""A name or a call in a code span. The first alternative skips links, blocks of code and headings."""

FIRST = [
    "apply_grad",
    "apply_indexed_slices_grad",
    "take_grad",
    "take_indexed_slices_grad",
    "num_accumulated",
    "set_global_step",
]
"""The methods of TensorFlow's accumulator, which most programs need."""

_public = set()
"""The paths that have an anchor in the reference."""


def public_modules(module):
    """Yield a package and the submodules that it imports by name: ``from gradquorum import torch as torch``."""
    yield module
    for name, path in sorted(module.imports.items()):
        if path == f"{module.path}.{name}" and name in module.modules:
            yield from public_modules(module[name])


def members_of(kind):
    """Return the public members of a class by name: those in `FIRST`, then its own, then those of its bases."""
    names = [name for each in (kind, *kind.mro()) for name in each.members if not name.startswith("_")]
    first = [name for name in FIRST if name in names and FIRST[0] in names]
    return {name: kind[name] for name in first + names}


def words_of(kind):
    """Return the words in the docstrings of a class, of its bases, and of any class that they cite with "See"."""
    texts = [each.docstring.value for each in (kind, *kind.mro()) if each.docstring]
    neighbours = (kind.final_target if kind.is_alias else kind).module.members
    others = [neighbours[name] for name in re.findall(r"See `(\w+)`", " ".join(texts)) if name in neighbours]
    texts += [other.docstring.value for other in others if other.docstring]
    return set(re.findall(r"\w+", re.sub(r"(?m)^ *(>>>|\.\.\.).*", "", "\n".join(texts))))


def undocumented(thing, path):
    """Yield the paths of a public object and of its members that have no description."""
    if not thing.docstring:
        yield path
    if thing.is_class:
        words = words_of(thing)
        for name, member in members_of(thing).items():
            is_field = member.is_attribute and "property" not in member.labels
            if not (is_field and name in words):  # The class docstring may describe a field.
                yield from undocumented(member, f"{path}.{name}")


def page_of(thing, path):
    members = [name for name, member in members_of(thing).items() if member.docstring] if thing.is_class else []
    _public.update([path, *(f"{path}.{name}" for name in members)])
    is_error = path.endswith(("Error", "Warning"))  # The bases of other classes are mostly internal.
    options = {"members": members or False, "show_bases": is_error}
    return f"::: {path}\n    options: {json.dumps(options)}\n"


def on_files(files, config):
    package = griffe.load(
        "gradquorum",
        search_paths=[Path(config.config_file_path).parent / "src"],
        extensions=griffe.load_extensions(str(Path(__file__).with_name("docstrings.py"))),
        allow_inspection=False,
        try_relative_path=False,
    )
    _public.clear()
    sections = []
    for module in public_modules(package):
        if not module.docstring or not module.exports:
            log.warning("the public module %s needs a docstring and __all__", module.path)
        rows, pages = "| name | summary |\n|---|---|\n", {}
        for name in sorted(module.exports or (), key=str.lower):
            thing, path = module[name], f"{module.path}.{name}"
            for missing in undocumented(thing, path):
                log.warning("the public name %s has no docstring", missing)
            rows += f"| [`{name}`]({path}.md) | {thing.docstring.lines[0] if thing.docstring else ''} |\n"
            if not thing.is_module:  # A module gets its own section.
                pages[path] = page_of(thing, path)
        pages = {module.path: f"{page_of(module, module.path)}\n## Names\n\n{rows}", **pages}
        for path, text in pages.items():
            files.append(File.generated(config, f"reference/{path}.md", content=text))
        titles = {path: path.removeprefix(module.path)[1:] or "Summary" for path in pages}
        sections.append({module.path: [{title: f"reference/{path}.md"} for path, title in titles.items()]})
    [reference] = [part["Reference"] for part in config.nav if "Reference" in part]
    reference.append({"Classes and functions": sections})


def on_page_content(html, page, **_):
    """Link names in code spans to their pages: `gq.Server` anywhere, `Server` in the reference and the overview."""
    uri = page.file.src_uri
    own = uri.removeprefix("reference/").removesuffix(".md")
    scopes = []  # On other pages, a bare name may belong to a framework.
    if uri.startswith("reference/") or uri == "api.md":
        scopes = [own, own.rpartition(".")[0], "gradquorum", "gradquorum.typing"]

    def linked(match):
        name = re.sub(r"^gq\.", "gradquorum.", match["name"] or "")
        paths = [name] if "." in name else []
        paths += [f"{scope}.{name}" for scope in scopes if name[:1].isupper()]
        path = next((path for path in paths if path in _public), own)
        return match[0] if path == own else f'<autoref identifier="{path}">{match[0]}</autoref>'

    return CODE_SPAN.sub(linked, html)
