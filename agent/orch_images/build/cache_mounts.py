"""Folders that `RUN --mount=type=cache` keeps between builds, apart from images and from the layer cache.

Each id has a folder of its own below `build-mounts/` of the image store, with `data`, which is mounted, and for
`sharing=private` further ones (`data-1`, ...) where several steps use it at once. Whoever uses one holds its lock file
shared (`locked` and `private`: alone), so that a folder in use is never removed. The kernel gives locks back when their
holder is killed.
"""

import contextlib
import fcntl
import hashlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from orch_images import files
from orch_images.build_errors import BuildError
from orch_images.dockerfile.mount_specs import MountSpec

#: Remembered caches; the least recently used go first.
CACHES_MAX = 100
#: Of all caches together; the node looks each minute, as measuring would hold up builds.
BYTES_MAX = 10 * 1024**3
#: Steps that may use one private cache at once.
PRIVATE_MAX = 16
#: The longest a step waits for a locked cache: as long as a command may take.
WAIT_S = 3600.0
_POLL_S = 0.05


@dataclass(frozen=True, slots=True)
class CacheUsage:
    """What one cache takes up."""

    size_bytes: int
    in_use: bool


class CacheMounts:
    """The caches of one image store; safe for several processes."""

    def __init__(self, root: Path) -> None:
        """Keep them below `root`, made when first needed."""
        self._root = root

    @classmethod
    def of(cls, images: Path) -> Self:
        """Those of the image store at a folder."""
        return cls(images / "build-mounts")

    @contextlib.contextmanager
    def use(self, spec: MountSpec, fill: Callable[[Path], None], stop: threading.Event) -> Iterator[Path]:
        """The folder to mount, for the time of a step; `fill` gives a new one its first content.

        Raises:
            BuildError: a locked cache was not free in time, or the build was stopped.
        """
        folder = self._root / hashlib.sha256(spec.id.encode("utf-8", "surrogateescape")).hexdigest()[:32]
        with contextlib.ExitStack() as held:
            name = ""
            while not name or not folder.exists():  # else it was removed before we held it
                folder.mkdir(parents=True, exist_ok=True, mode=0o700)
                os.utime(folder)
                with contextlib.suppress(FileNotFoundError):
                    name = self._hold(spec, folder, held, stop)
            data = folder / name
            # Two builds may come at once: the first that gets the lock for making fills it, aside, and renames.
            with files.locked(folder / "making.lock"):
                if not data.exists():
                    aside = folder / f".{name}"
                    files.remove_tree(aside)
                    aside.mkdir()
                    fill(aside)
                    aside.chmod(0o755 if spec.mode is None else spec.mode)
                    os.chown(aside, spec.uid, spec.gid)
                    aside.rename(data)
            yield data
        self._prune()

    def _hold(self, spec: MountSpec, folder: Path, held: contextlib.ExitStack, stop: threading.Event) -> str:
        if spec.sharing == "private":
            for number in range(PRIVATE_MAX):
                name = f"data-{number}" if number else "data"
                if held.enter_context(files.locked_if_free(folder / f"{name}.lock")):
                    return name
            raise BuildError(f"the private cache {spec.id} is in use by {PRIVATE_MAX} steps; build again later")
        file = held.enter_context((folder / "data.lock").open("ab"))
        wanted = fcntl.LOCK_EX if spec.sharing == "locked" else fcntl.LOCK_SH
        deadline = time.monotonic() + WAIT_S
        while True:
            try:
                fcntl.flock(file, wanted | fcntl.LOCK_NB)
            except BlockingIOError:
                if stop.wait(_POLL_S) or time.monotonic() > deadline:
                    raise BuildError(
                        f"the cache {spec.id} was not free; another build holds it, wait for that one"
                    ) from None
            else:
                return "data"

    def usage(self) -> list[CacheUsage]:
        """What each cache takes up, the last used first. Only what was used since the last time is measured anew."""
        return [_measure(folder) for folder in self._folders()]

    def trim(self, bytes_max: int = BYTES_MAX) -> int:
        """Remove those that were used the longest time ago until all take no more than so many bytes; those freed."""
        freed = kept = 0
        for folder in self._folders():
            size_bytes = _measure(folder).size_bytes
            if kept + size_bytes > bytes_max and _remove_if_free(folder):
                freed += size_bytes
            else:
                kept += size_bytes
        return freed

    def _folders(self) -> list[Path]:
        return sorted(self._root.iterdir(), key=_used_at, reverse=True) if self._root.exists() else []

    def _prune(self) -> None:
        for folder in self._folders()[CACHES_MAX:]:
            _remove_if_free(folder)


@contextlib.contextmanager
def _alone(folder: Path) -> Iterator[bool]:
    """Whether no step uses a cache; none begins to meanwhile."""
    with contextlib.ExitStack() as held:
        try:
            locks = [held.enter_context(files.locked_if_free(path)) for path in sorted(folder.glob("*.lock"))]
        except FileNotFoundError:
            locks = []  # it was removed just now
        yield bool(locks) and all(locks)


def _remove_if_free(folder: Path) -> bool:
    with _alone(folder) as is_free:
        if is_free:
            files.remove_tree(folder)
        return is_free


def _measure(folder: Path) -> CacheUsage:
    """The bytes of a cache, noted beside it for as long as nobody uses it."""
    note = folder / "bytes"
    used_at = _used_at(folder)
    with _alone(folder) as is_free, contextlib.suppress(FileNotFoundError, ValueError):
        if is_free:
            size, _, when = note.read_text().partition(" ")
            if int(when) == used_at:
                return CacheUsage(int(size), in_use=False)
    size_bytes = files.tree_bytes(folder)
    with _alone(folder) as is_free, contextlib.suppress(FileNotFoundError):
        if is_free:
            note.write_text(f"{size_bytes} {used_at}")
            os.utime(folder, ns=(used_at, used_at))  # the note is no use
    return CacheUsage(size_bytes, in_use=not is_free)


def _used_at(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except FileNotFoundError:
        return 0
