"""Caches the content digests of COPY sources, because hashing them again would dominate a cached build."""

import json
from collections.abc import Callable
from pathlib import Path

import msgspec

from orch_images import digests
from orch_support.state_files import write_file

_DIGESTS_MAX = 64


class RememberedDigests:
    """A small cache of digests computed from a file tree, stored as `digests.json` in `directory`.

    Only the most recently added digests are kept. Code that changes the tree must call `forget` first.
    """

    def __init__(self, directory: Path) -> None:
        self._path = directory / "digests.json"

    def get(self, subject: object, compute: Callable[[], str]) -> str:
        """Returns the cached digest for `subject`, calling `compute` and caching the result on a miss.

        `subject` is a JSON value with everything that the digest depends on, apart from the tree's content.
        """
        key = digests.of_bytes(json.dumps(subject).encode())
        try:
            known = msgspec.json.decode(self._path.read_bytes(), type=dict[str, str])
        except FileNotFoundError, msgspec.DecodeError, UnicodeError:
            known = {}
        if key not in known:
            known[key] = compute()
            write_file(self._path, json.dumps(dict(list(known.items())[-_DIGESTS_MAX:])).encode(), durable=False)
        return known[key]

    def forget(self) -> None:
        """Deletes all cached digests."""
        self._path.unlink(missing_ok=True)
