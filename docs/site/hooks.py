# ruff: noqa: INP001 - MkDocs loads this file by path
"""MkDocs hooks for automatic navigation, links to files outside ``docs/`` and offline search."""

import json
import os
import re
from fnmatch import fnmatch
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

DOCS = Path(__file__).resolve().parents[1]
ROOT = DOCS.parent
RELATIVE_LINK = re.compile(r"(?<=\]\()[\w.][\w./-]*(?=[#)])")

# Browsers refuse to load a worker from a file: URL, but accept the same code as a blob.
WORKER_POLYFILL = """if (location.protocol === "file:") {
  window.Worker = class extends Worker {
    constructor() { super(URL.createObjectURL(new Blob([%s], {type: "text/javascript"}))); }
  };
}
"""


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Adds the repository files and the search polyfill, and expands the navigation."""
    _add_repository_files(files, config)
    _expand_navigation(files, config)
    worker = next(file for file in files if fnmatch(file.src_uri, "*/workers/search.*.js"))
    polyfill = WORKER_POLYFILL % json.dumps(worker.content_string)
    files.append(File.generated(config, config.extra["polyfills"][0], content=polyfill))
    return files


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Returns the page with its relative links adjusted to the layout of the site."""
    source = Path(page.file.abs_src_path).resolve()

    def relocate(link: re.Match[str]) -> str:
        target = (source.parent / link[0]).resolve()
        return os.path.relpath(_site_path(target), _site_path(source).parent) if _is_in_repository(target) else link[0]

    return RELATIVE_LINK.sub(relocate, markdown)


def _is_in_repository(path: Path) -> bool:
    return path.is_file() and path.is_relative_to(ROOT)


def _site_path(path: Path) -> Path:
    """Returns a file's location in the site. Source files get a ``.txt`` suffix so that browsers display them."""
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS)
    suffix = "" if path.suffix in {".md", ".svg", ".png"} else ".txt"
    return Path(f"repository/{path.relative_to(ROOT)}{suffix}")


def _add_repository_files(files: Files, config: MkDocsConfig) -> None:
    """Adds the top-level pages, and every file outside ``docs/`` that a page links to."""
    pending = [*ROOT.glob("*.md"), *DOCS.rglob("*.md")]
    seen = set()
    while pending:
        path = pending.pop()
        if path in seen or not _is_in_repository(path):
            continue
        seen.add(path)
        if not path.is_relative_to(DOCS):
            uri = str(_site_path(path))
            files.append(File.generated(config, uri, abs_src_path=str(path), inclusion=InclusionLevel.NOT_IN_NAV))
        if path.suffix == ".md":
            pending += [(path.parent / link).resolve() for link in RELATIVE_LINK.findall(path.read_text("utf-8"))]


def _expand_navigation(files: Files, config: MkDocsConfig) -> None:
    """Replaces each pattern in ``nav`` with the matching pages that are not listed explicitly."""
    sections = [entries for section in config.nav for entries in section.values()]
    unlisted = {file.src_uri for file in files.documentation_pages()}
    for entries in sections:
        for entry in entries:
            unlisted.difference_update(entry.values() if isinstance(entry, dict) else [entry])
    for entries in sections:
        for pattern in [entry for entry in entries if "*" in entry]:
            index = entries.index(pattern)
            entries[index : index + 1] = sorted(uri for uri in unlisted if Path("/", uri).match(f"/{pattern}"))
