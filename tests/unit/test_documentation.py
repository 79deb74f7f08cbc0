"""Checks the references to source code in all Markdown pages, and those to pages in the source code.

A path may omit leading directories (``scheduler/loop.py``) and may name a function or class (``loop.py:step``).
"""

import os
import re
from functools import cache
from pathlib import Path

import pytest

import orch

ROOT = Path(__file__).resolve().parents[2]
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
WITH_INVENTED_PAGES = frozenset({ROOT / "tests/oracles/build_context.py", Path(__file__).resolve()})


@cache
def paths_by_suffix() -> dict[str, list[Path]]:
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


def is_source_path(path: str) -> bool:
    first, slash, _ = path.partition("/")
    in_source_tree = bool(slash) and (first in SOURCE_ROOTS or first.startswith("orch_"))
    return path not in EXTERNAL and (in_source_tree or path.endswith((".py", ".proto", ".sh")))


def defines(path: Path, name: str) -> bool:
    source = path.read_text("utf-8")
    return all(re.search(rf"\b(def|class) {part}\b|^{part}(:| =)", source, re.MULTILINE) for part in name.split("."))


def stale_references(text: str) -> list[str]:
    stale = []
    for reference in REFERENCE.finditer(text):
        path, name = reference.groups()
        candidates = paths_by_suffix().get(path.rstrip("/"), [])
        if is_source_path(path) and not any(name is None or defines(file, name) for file in candidates):
            stale.append(reference[0])
    return stale


def test_source_references_exist() -> None:
    """Every source path and function that a Markdown page names exists."""
    pages = {path for name, paths in paths_by_suffix().items() if name.endswith(".md") for path in paths}
    assert ROOT / "ARCHITECTURE.md" in pages
    stale = [
        f"{page.relative_to(ROOT)}: {reference}"
        for page in sorted(pages)
        for reference in stale_references(page.read_text("utf-8"))
    ]
    assert not stale, "\n".join(stale)


@pytest.mark.parametrize("reference", ["missing.py", "agent/missing/", "orch_cli/main.py:missing"])
def test_stale_references_are_detected(reference: str) -> None:
    """A missing file, directory or function is reported, and a valid reference is not."""
    assert stale_references(f"See `{reference}` and `orch_cli/main.py:main`.") == [reference]


def missing_documents(text: str) -> list[str]:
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


@pytest.mark.promise
def test_named_documents_exist() -> None:
    """Every page, section and decision that a source file or a page names exists."""
    suffixes = (".py", ".proto", ".sh", ".js", ".toml", ".yml", ".nft", ".service", ".txt", ".md")
    files = {path for name, paths in paths_by_suffix().items() if name.endswith(suffixes) for path in paths}
    assert ROOT / "manager/orch_raft/core/election.py" in files
    missing = [
        f"{file.relative_to(ROOT)}: {reference}"
        for file in sorted(files - WITH_INVENTED_PAGES)
        for reference in missing_documents(file.read_text("utf-8", errors="replace"))
    ]
    assert not missing, "\n".join(missing)


@pytest.mark.parametrize("reference", ["docs/missing.md", '"Missing" in docs/README.md', "decision 72"])
def test_missing_documents_are_detected(reference: str) -> None:
    """A missing page, section or decision is reported, and one that exists is not."""
    assert missing_documents(f'See {reference}, "Guides" in docs/README.md and decision 1.') == [reference]


def test_every_decision_is_listed_and_states_its_problem() -> None:
    """Each decision record is in the index and has a Context section."""
    index = (ROOT / "docs/decisions/README.md").read_text("utf-8")
    for record in ROOT.glob("docs/decisions/0*.md"):
        assert f"({record.name})" in index
        assert "## Context\n" in record.read_text("utf-8"), record.name


def test_nothing_installs_orch_from_an_index() -> None:
    """The name orch belongs to a stranger on PyPI, and orch-cluster is not published there."""
    by_name = re.compile(
        r"\b(?:pip[3x]?|uv (?:tool|pip)) (?:install|download|run)\b[^\n`]*\s['\"]?orch(?:[-_]cluster)?(?![\w./-])"
    )
    assert by_name.search("pipx install --force 'orch[fast]'")
    files = {path for name, paths in paths_by_suffix().items() if name.endswith((".md", ".sh")) for path in paths}
    assert [file for file in files if by_name.search(file.read_text("utf-8"))] == []


def test_every_test_directory_is_documented() -> None:
    """The development page mentions every directory of tests."""
    page = (ROOT / "docs/internals/development.md").read_text("utf-8")
    directories = {f"tests/{path.parent.name}/" for path in ROOT.glob("tests/*/*.py")}
    assert {directory for directory in directories if directory not in page} == set()


def test_the_client_reference_lists_every_public_name() -> None:
    """The reference of the Python client has one entry for each name in ``orch.__all__``."""
    page = (ROOT / "docs/reference/python-reference.md").read_text()
    assert sorted(re.findall(r"^::: orch\.(\w+)$", page, re.MULTILINE)) == sorted(orch.__all__)
