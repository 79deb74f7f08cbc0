"""Remembers the digests of parts of a tree, because computing them again would be most of a warm build."""

import json
from collections.abc import Callable
from pathlib import Path

import msgspec

from orch_images import digests
from orch_support.state_files import write_file

_DIGESTS_MAX = 64


class RememberedDigests:
    """The latest digests, in a file in `directory`. Whoever changes the tree must call `forget` first."""

    def __init__(self, directory: Path) -> None:
        self._path = directory / "digests.json"

    def get(self, subject: object, compute: Callable[[], str]) -> str:
        """Returns a digest. `subject` is a JSON value with everything that it depends on, apart from the tree."""
        key = digests.of_bytes(json.dumps(subject).encode())
        try:
            known = msgspec.json.decode(self._path.read_bytes(), type=dict[str, str])
        except (FileNotFoundError, msgspec.DecodeError, UnicodeError):
            known = {}
        if key not in known:
            known[key] = compute()
            write_file(self._path, json.dumps(dict(list(known.items())[-_DIGESTS_MAX:])).encode(), durable=False)
        return known[key]

    def forget(self) -> None:
        """Drops all digests."""
        self._path.unlink(missing_ok=True)
