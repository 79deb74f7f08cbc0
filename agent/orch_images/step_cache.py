"""The build cache's table: which layer a build step gave, by the digest of everything that went into the step.

Part of the store, because its layers must outlive a build without being any image's.
"""

import contextlib
import json
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import asdict, dataclass
from pathlib import Path

from orch_model.support.state_files import write_file

#: Remembered steps; the least recently used go first, and their layers with them.
STEPS_MAX = 1000
#: Of the layers that no image has; the node looks each minute.
STEP_BYTES_MAX = 10 * 1024**3
_KEY = re.compile(r"[0-9a-f]{64}\Z")


@dataclass(frozen=True, slots=True)
class CachedStep:
    """What a step gave: the stack of layers after it, and the layer it added, if any."""

    chain_id: str
    #: Empty if the step changed no file; the stack is then its parent's.
    diff_id: str
    #: When it was done, RFC 3339; a build from the cache gives the same image, down to its times.
    created: str


class StepCache:
    """One small file for each step; safe for several processes, as files are replaced whole.

    A build says that it uses its first step last (`used_ns`), and so on: the last steps of a build are forgotten before
    the first, without which they are of no use.
    """

    def __init__(self, root: Path) -> None:
        """Keep the table in the existing folder `root`."""
        self._root = root

    def get(self, key: str, used_ns: int) -> CachedStep | None:
        """What the step `key` gave, if it is remembered; notes that it is used."""
        path = self._path(key)
        step = _read(path)
        if step:
            _note_use(path, used_ns)
        return step

    def put(self, key: str, step: CachedStep, used_ns: int) -> None:
        """Remember a step, forgetting the least recently used beyond the bound."""
        path = self._path(key)
        write_file(path, json.dumps(asdict(step)).encode(), durable=False)
        _note_use(path, used_ns)
        for old in self._by_use()[STEPS_MAX:]:
            old.unlink(missing_ok=True)

    def trim(self, size_of: Callable[[str], int], bytes_max: int = STEP_BYTES_MAX) -> None:
        """Forget the least recently used until the layers of the others take no more than so many bytes.

        Args:
            size_of: the bytes of a layer by its chain id; 0 for one that stays in any case.
            bytes_max: how many.
        """
        seen = {""}
        total = 0
        for path in self._by_use():
            step = _read(path)
            if step and step.chain_id not in seen:
                seen.add(step.chain_id)
                total += size_of(step.chain_id)
            if total > bytes_max:
                path.unlink(missing_ok=True)

    def records(self) -> Iterator[CachedStep]:
        """All remembered steps."""
        for path in self._paths():
            step = _read(path)
            if step:
                yield step

    def clear(self) -> int:
        """Forget all steps; returns how many there were."""
        paths = list(self._paths())
        for path in paths:
            path.unlink(missing_ok=True)
        return len(paths)

    def _by_use(self) -> list[Path]:
        return sorted(self._paths(), key=_used_at, reverse=True)

    def _paths(self) -> Iterator[Path]:
        return (path for path in self._root.iterdir() if _KEY.match(path.name))

    def _path(self, key: str) -> Path:
        if not _KEY.match(key):
            raise ValueError(f"a step's key is 64 hexadecimal digits, not {key[:100]!r}")
        return self._root / key


def _read(path: Path) -> CachedStep | None:
    """A step's file; an unreadable one is as good as none, as the step can be done again."""
    try:
        return CachedStep(**json.loads(path.read_bytes()))
    except (FileNotFoundError, ValueError, TypeError):
        return None


def _note_use(path: Path, used_ns: int) -> None:
    with contextlib.suppress(FileNotFoundError):
        os.utime(path, ns=(used_ns, used_ns))


def _used_at(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except FileNotFoundError:
        return 0
