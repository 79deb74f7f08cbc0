"""Checks the references to source code in all Markdown pages, and those to pages in the source code.

A path may omit leading directories (``allocator/loop.py``) and may name a function or class (``loop.py:step``).
"""

import os
import re
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import orch

ROOT = Path(__file__).resolve().parents[1]
SOURCE_ROOTS = (
    *("agent", "cli", "client", "common", "gateway", "manager", "proto"),
    *("compose-examples", "deploy", "docs", "tests", "tools"),
)
#: A relative path that is not part of a URL, a variable or a pattern, with an optional ``:name``.
REFERENCE = re.compile(r"(?<![^\s`(\[])(\w[\w./-]*[\w/])(?:::?([A-Za-z_][\w.]*\w))?(?=[.,:;]?(?:[\s`)\]]|$))")
#: Placeholders and runtime paths that look like paths in the repository.
EXTERNAL = frozenset({"manager/audit/", "manager/events/", "tests/bench/NAME.py"})
#: A page of the documentation, optionally after the title of one of its sections.
PAGE = re.compile(r'(?:"([^"\n]+)" in )?(docs/[\w/-]+\.md|docs/decisions/\d+)')
DECISION = re.compile(r"[Dd]ecision (\d+)")
#: These files make up the names of pages.
WITH_INVENTED_PAGES = frozenset({"tests/bench/oracles/build_context.py", "tests/unit/tooling/test_check_references.py"})
#: The name orch belongs to a stranger on PyPI, and orch-cluster is not published there.
INSTALL_BY_NAME = re.compile(
    r"\b(?:pip[3x]?|uv (?:tool|pip)) (?:install|download|run)\b[^\n`]*\s['\"]?orch(?:[-_]cluster)?(?![\w./-])"
)
TEXT_SUFFIXES = (".py", ".proto", ".sh", ".js", ".toml", ".yml", ".nft", ".service", ".txt", ".md")


@cache
def _paths_by_suffix() -> dict[str, list[Path]]:
    """Returns the repository's files and directories, indexed by every trailing part of their paths."""
    paths = [path for path in ROOT.iterdir() if path.is_file()]
    for root in SOURCE_ROOTS:
        for directory, children, files in os.walk(ROOT / root):
            children[:] = [name for name in children if not name.startswith((".", "__pycache__", "node_modules"))]
            if children or files:
                paths += [Path(directory), *(Path(directory, name) for name in files)]
    index: dict[str, list[Path]] = {}
    for path in paths:
        parts = path.relative_to(ROOT).parts
        for start in range(len(parts)):
            index.setdefault("/".join(parts[start:]), []).append(path)
    return index


def _is_source_path(path: str) -> bool:
    first, slash, _ = path.partition("/")
    in_source_tree = bool(slash) and (first in SOURCE_ROOTS or first.startswith("orch_"))
    return path not in EXTERNAL and (in_source_tree or path.endswith((".py", ".proto", ".sh")))


def _defines(path: Path, name: str) -> bool:
    source = path.read_text("utf-8")
    return all(re.search(rf"\b(def|class) {part}\b|^{part}(:| =)", source, re.MULTILINE) for part in name.split("."))


def stale_references(text: str) -> list[str]:
    """Returns the source files, directories and functions that a text names but that do not exist."""
    stale = []
    for reference in REFERENCE.finditer(text):
        path, name = reference.groups()
        candidates = _paths_by_suffix().get(path.rstrip("/"), [])
        if _is_source_path(path) and not any(name is None or _defines(file, name) for file in candidates):
            stale.append(reference[0])
    return stale


def missing_documents(text: str) -> list[str]:
    """Returns the pages, sections and decision records that a text names but that do not exist."""
    missing = []
    for reference in PAGE.finditer(text):
        section, path = reference.groups()
        page = ROOT / path
        if not page.is_file():
            missing.append(path)
        elif section and f"# {section}\n" not in page.read_text("utf-8"):
            missing.append(reference[0])
    for reference in DECISION.finditer(text):
        number = int(reference[1])
        if not any(ROOT.glob(f"docs/decisions/{number:04}-*.md")):
            missing.append(reference[0])
    return missing


def _broken_references() -> Iterator[str]:
    files = {path for paths in _paths_by_suffix().values() for path in paths if path.suffix in TEXT_SUFFIXES}
    for file in sorted(files):
        name = str(file.relative_to(ROOT))
        text = file.read_text("utf-8", errors="replace")
        missing = []
        if file.suffix == ".md":
            missing += stale_references(text)
        if name not in WITH_INVENTED_PAGES:
            missing += missing_documents(text)
        for reference in missing:
            yield f"{name}: {reference} does not exist"
        if file.suffix in (".md", ".sh") and INSTALL_BY_NAME.search(text):
            yield f"{name}: installs orch by name, which would fetch a stranger's package; give a path instead"


def _incomplete_pages() -> Iterator[str]:
    """Yields what is missing from the pages that list all decisions, test directories or names of the client."""
    index = (ROOT / "docs/decisions/README.md").read_text("utf-8")
    for record in (ROOT / "docs/decisions").glob("0*.md"):
        if f"({record.name})" not in index:
            yield f"docs/decisions/README.md: does not list {record.name}"
        if "## Context\n" not in record.read_text("utf-8"):
            yield f"{record.relative_to(ROOT)}: has no Context section"

    development = (ROOT / "docs/internals/development.md").read_text("utf-8")
    for directory in sorted({path.relative_to(ROOT).parts[1] for path in ROOT.glob("tests/*/**/*.py")}):
        if f"tests/{directory}/" not in development:
            yield f"docs/internals/development.md: does not describe tests/{directory}/"

    reference = (ROOT / "docs/reference/python-reference.md").read_text("utf-8")
    if sorted(re.findall(r"^::: orch\.(\w+)$", reference, re.MULTILINE)) != sorted(orch.__all__):
        yield "docs/reference/python-reference.md: must have exactly one entry for each name in orch.__all__"


def main() -> None:
    """Exits with the list of problems, if there are any."""
    problems = [*_broken_references(), *_incomplete_pages()]
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
