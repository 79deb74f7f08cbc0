"""Compares the result of the whole schema migration with the result that is recorded beside each fixture.

A file `migrated-*.txt` lists every value in which the migrated objects differ from the recorded ones. After adding a
step, run the tests with ORCH_RECORD_MIGRATION=1, and review the changes to these files.
"""

import hashlib
import json
import os
from collections.abc import Iterator
from typing import Any

from compatibility.fixtures import Release

_LONGEST_VALUE = 100


def assert_recorded_changes(release: Release, objects: str, migrated: dict[str, dict[str, Any]]) -> None:
    """Checks migrated objects, by kind and ID, against those under the key `objects` of the release's recording."""
    lines = sorted(_changes(release.expected[objects], migrated, ""))
    file = release.directory / f"migrated-{objects.replace('_', '-')}.txt"
    if os.environ.get("ORCH_RECORD_MIGRATION"):
        file.write_text("".join(f"{line}\n" for line in lines))
    assert lines == file.read_text().splitlines()


def _changes(old: Any, new: Any, path: str) -> Iterator[str]:
    # The store sets these whenever it writes an object.
    if old == new or path.endswith(("/meta/version_index", "/meta/updated_at_unix_ms")):
        return
    if isinstance(new, dict) and new and isinstance(old, dict | None):
        for key in (old or {}).keys() | new.keys():
            yield from _changes((old or {}).get(key), new.get(key), f"{path}/{key}")
    elif isinstance(new, list) and (old is None or len(old) == len(new)):
        for index, item in enumerate(new):
            yield from _changes(old and old[index], item, f"{path}/{index}")
    else:
        yield f"{path}: {_shown(new)}" if old is None else f"{path}: {_shown(old)} -> {_shown(new)}"


def _shown(value: Any) -> str:
    text = json.dumps(value, sort_keys=True)
    if len(text) <= _LONGEST_VALUE:
        return text
    return f"{text[:_LONGEST_VALUE]}... ({hashlib.sha256(text.encode()).hexdigest()[:12]})"
