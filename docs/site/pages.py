"""MkDocs hooks that build a site from the repository's Markdown files and examples."""

import logging
import posixpath
import re
from pathlib import Path

from mkdocs.structure.files import File, InclusionLevel

log = logging.getLogger("mkdocs.hooks.pages")

TOP_PAGES = {"README.md": "index.md", "CONTRIBUTING.md": "contributing.md", "CHANGELOG.md": "changelog.md"}
CODE_OR_LINK = re.compile(r"```.*?```|`[^`\n]*`|\]\((?![\w+]+:)(?P<path>[^)#\s]+)", re.DOTALL)
REMOTE = re.compile(
    r"""<\w[^<>]*\s(?:src|srcset|data|poster)=["']?(?:https?:)?//[^<>]*>|<link\s[^<>]*href=["']?(?:https?:)?//[^<>]*>"""
)
POLICY = "default-src 'self' 'unsafe-inline' file: data: blob:"


def in_site(path):
    """Map a path in the repository to its path in the site."""
    if path in ("examples", "examples/README.md"):
        return "examples/index.md"
    if path.startswith("examples/"):
        return path.removesuffix(".py") + ".md"
    return TOP_PAGES.get(path, path.removeprefix("docs/"))


def parts_of(readme):
    """Yield a navigation section for each row of the README's table. ``. Title:`` starts a subsection."""
    table = readme.partition("\n## Documentation\n")[2]
    for part, cell in re.findall(r"^\| ([^|]+) \| (\[.*) \|$", table, re.MULTILINE):
        first, *rest = re.split(r"\. ([\w ]+): ", cell)
        subsections = [{title: pages_in(text)} for title, text in zip(rest[::2], rest[1::2], strict=True)]
        yield {part: pages_in(first) + subsections}


def pages_in(text):
    return [{title: uri} for title, uri in re.findall(r"\[([^]]+)\]\(docs/([\w-]+\.md)\)", text)]


def on_files(files, config):
    """Add the pages from outside docs/ and the examples, and build the navigation from the README's table."""
    root = Path(config.config_file_path).parent
    pages = {uri: (root / name).read_text(encoding="utf-8") for name, uri in TOP_PAGES.items()}
    pages["examples/index.md"] = (root / "examples/README.md").read_text(encoding="utf-8")
    examples = [{"Summary": "examples/index.md"}]
    for file in sorted(root.glob("examples/*.py")):
        source, uri = file.read_text(encoding="utf-8"), in_site(f"examples/{file.name}")
        pages[uri] = f"# {file.name}\n\n````python\n{source}````\n"
        examples.append({file.name: uri})
    for uri, text in pages.items():
        files.append(File.generated(config, uri, content=text))
    # The manual links to the pages of the minor benchmarks, which stand beside their code.
    for file in sorted([*root.glob("benchmarks/*/README.md"), *root.glob("benchmarks/*/*.svg")]):
        uri = file.relative_to(root).as_posix()
        files.append(File.generated(config, uri, abs_src_path=str(file), inclusion=InclusionLevel.NOT_IN_NAV))

    config.nav = [{"Home": "index.md"}, *parts_of(pages["index.md"]), {"Examples": examples}]
    config.nav += [{"Contributing": "contributing.md"}, {"Changelog": "changelog.md"}]


def on_page_markdown(markdown, page, **_):
    """Turn links between files of the repository into links between pages. MkDocs then checks them."""
    uri = page.file.src_uri
    folder = "" if uri in TOP_PAGES.values() else posixpath.dirname(f"docs/{uri}" if "/" not in uri else uri)

    def moved(match):
        if match["path"] is None:
            return match[0]
        target = in_site(posixpath.normpath(posixpath.join(folder, match["path"])))
        return "](" + posixpath.relpath(target, posixpath.dirname(uri) or ".")

    return CODE_OR_LINK.sub(moved, markdown)


def on_post_page(output, page, **_):
    """Warn about resources from other hosts, and add a Content Security Policy that blocks them."""
    for tag in REMOTE.findall(output):
        log.warning("%s loads from another host: %s", page.file.src_uri, tag)
    return output.replace("<head>", f'<head><meta http-equiv="Content-Security-Policy" content="{POLICY}">', 1)
