"""The web UI stays small, and its files say where they come from."""

import gzip
import hashlib
import re
from pathlib import Path

import orch_gateway.web
from support.paths import TESTS

STATIC = Path(orch_gateway.web.__file__).with_name("static")
#: A file in an attribute or in a static import.
REFERENCE = re.compile(r'(?:href=|src=|from |import )"([\w./-]+\.(?:js|css))"')


def test_the_first_view_loads_under_80_kb() -> None:
    """Each file is compressed separately, as it is served."""
    sizes = {}
    pending = [STATIC / "index.html"]
    while pending:
        path = pending.pop()
        if path.name not in sizes:
            sizes[path.name] = len(gzip.compress(path.read_bytes()))
            pending += [path.parent / name for name in REFERENCE.findall(path.read_text())]
    assert {"app.css", "overview.js", "usage.js"} <= set(sizes)
    assert sum(sizes.values()) < 80_000, sizes


def test_third_party_files_have_their_recorded_digests() -> None:
    """Nobody edits a library, or replaces it without updating its version and licence."""
    for directory in (STATIC / "vendor", TESTS / "support/web/vendor"):
        record = (directory / "README.md").read_text()
        for path in directory.glob("*.js"):
            assert hashlib.sha256(path.read_bytes()).hexdigest() in record, path.name
