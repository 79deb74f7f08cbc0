"""Maps the cache key of a build step to the layer that it produced.

This is part of the store because cached layers must survive garbage collection even if no image uses them.
"""

import contextlib
import json
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from orch_images import files
from orch_support.state_files import write_file

#: The maximum number of cached steps. Beyond it, the least recently used are evicted along with their layers.
STEPS_MAX = 1000
#: The size limit for all cached layers that no image uses. The agent enforces it once a minute.
STEP_BYTES_MAX = 10 * 1024**3
_KEY = re.compile(r"[0-9a-f]{64}\Z")


@dataclass(frozen=True, slots=True)
class CachedStep:
    """The cached result of a build step: the resulting chain ID, and the layer that the step added, if any."""

    chain_id: str
    #: The diff ID of the added layer. Empty if the step changed no files, in which case `chain_id` is that of its
    #: parent.
    diff_id: str
    #: When the step ran, in RFC 3339 format. Cached builds reuse it to produce an identical image.
    created: str


class StepCache:
    """The node's LRU cache of build steps, which maps each cache key to the step's layer.

    Each step has one file, which is replaced atomically, so several processes can share the cache. A build passes
    decreasing `used_ns` values, so that its later steps are evicted before the earlier steps that they depend on.
    """

    def __init__(self, root: Path) -> None:
        """Stores entries in the existing directory `root`."""
        self._root = root

    def try_lock(self, key: str) -> contextlib.AbstractContextManager[bool]:
        """Returns a context manager that tries to lock a step's cache key, and yields whether it succeeded.

        It yields False if another build holds the lock. The store's garbage collection removes the lock file later.
        """
        return files.try_lock(self._path(key).with_name(f".{key}.lock"))

    def get(self, key: str, used_ns: int) -> CachedStep | None:
        """Returns the cached step for `key`, if any, and marks it as used."""
        path = self._path(key)
        step = _read(path)
        if step:
            _note_use(path, used_ns)
        return step

    def put(self, key: str, step: CachedStep, used_ns: int) -> None:
        """Stores a step and evicts the least recently used ones above the limit."""
        path = self._path(key)
        write_file(path, json.dumps(asdict(step)).encode(), durable=False)
        _note_use(path, used_ns)
        for old in self._by_use()[STEPS_MAX:]:
            old.unlink(missing_ok=True)

    def trim(self, size_of: Callable[[str], int], bytes_max: int = STEP_BYTES_MAX) -> None:
        """Evicts least recently used steps until the remaining layers fit into `bytes_max`.

        Args:
            size_of: returns a layer's size by chain ID, or 0 if evicting the step would not free it.
            bytes_max: the size limit.
        """
        seen = {""}  # A step that changes nothing in an empty image has no layer.
        total = 0
        for path in self._by_use():
            step = _read(path)
            if step and step.chain_id not in seen:
                seen.add(step.chain_id)
                total += size_of(step.chain_id)
            if total > bytes_max:
                path.unlink(missing_ok=True)

    def records(self) -> Iterator[CachedStep]:
        """Yields all cached steps."""
        for path in self._paths():
            step = _read(path)
            if step:
                yield step

    def clear(self) -> int:
        """Removes all steps and returns how many there were."""
        paths = list(self._paths())
        for path in paths:
            path.unlink(missing_ok=True)
        return len(paths)

    def _by_use(self) -> list[Path]:
        return sorted(self._paths(), key=files.mtime_ns, reverse=True)

    def _paths(self) -> Iterator[Path]:
        return (path for path in self._root.iterdir() if _KEY.match(path.name))

    def _path(self, key: str) -> Path:
        if not _KEY.match(key):
            raise ValueError(f"a step's key is 64 hexadecimal digits, not {key[:100]!r}")
        return self._root / key


def _read(path: Path) -> CachedStep | None:
    """Reads a cached step from its file. Returns None, a cache miss, if the file is missing or damaged."""
    try:
        return CachedStep(**json.loads(path.read_bytes()))
    except FileNotFoundError, ValueError, TypeError:
        return None


def _note_use(path: Path, used_ns: int) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.utime(path, ns=(used_ns, used_ns))
