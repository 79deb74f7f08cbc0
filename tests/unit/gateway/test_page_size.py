"""The page stays small, and its files say where they come from."""

import gzip
import hashlib
from pathlib import Path

import orch_gateway.web

STATIC = Path(orch_gateway.web.__file__).with_name("static")
#: Loaded only when a shell opens.
TERMINAL = ("xterm", "terminal.js")


def test_the_page_is_under_80_kb_without_the_terminal() -> None:
    """Each file is compressed by itself, as it is served."""
    files = [path for path in STATIC.rglob("*") if path.suffix in {".html", ".css", ".js"}]
    sizes = {path.name: len(gzip.compress(path.read_bytes())) for path in files if not path.name.startswith(TERMINAL)}
    assert "main.js" in sizes
    assert sum(sizes.values()) < 80_000, sizes


def test_no_line_is_longer_than_120_characters() -> None:
    """The page has the same limit as the Python code."""
    files = {path.name: path.read_text().splitlines() for path in STATIC.glob("*.*")}
    assert not [f"{name}:{n}" for name, lines in files.items() for n, line in enumerate(lines, 1) if len(line) > 120]


def test_third_party_files_have_their_recorded_digests() -> None:
    """Nobody edits a library, or replaces it without updating its version and licence."""
    for directory in (STATIC / "vendor", Path(__file__).parents[2] / "web" / "vendor"):
        record = (directory / "README.md").read_text()
        for path in directory.glob("*.js"):
            assert hashlib.sha256(path.read_bytes()).hexdigest() in record, path.name
