"""Persistent directories for `RUN --mount=type=cache`.

Each cache ID has a directory under `build-mounts/` in the image store. Steps mount its `data` subdirectory. With
`sharing=private`, concurrent steps get further ones (`data-1` and so on).

A step holds a lock file so that its cache cannot be removed. The lock is exclusive for `locked` and `private` caches
and shared otherwise. The kernel releases it if the build is killed.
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

#: The least recently used caches are evicted above this count.
CACHES_MAX = 100
#: The total for all caches. The agent enforces it once a minute, because measuring would slow builds down.
BYTES_MAX = 10 * 1024**3
#: Steps that may use one private cache at once.
PRIVATE_MAX = 16
#: How long a step waits for a locked cache. This matches the timeout of a RUN command.
WAIT_S = 3600.0
_POLL_S = 0.05


@dataclass(frozen=True, slots=True)
class CacheUsage:
    """The size of one cache, and whether a step is using it."""

    size_bytes: int
    in_use: bool


class CacheMounts:
    """The cache mounts of one image store. Several processes may use them concurrently."""

    def __init__(self, root: Path) -> None:
        """Stores caches under `root`, which is created on first use."""
        self._root = root

    @classmethod
    def of(cls, images: Path) -> Self:
        """Returns the cache mounts of the image store in the directory `images`."""
        return cls(images / "build-mounts")

    @contextlib.contextmanager
    def use(self, spec: MountSpec, fill: Callable[[Path], None], stop: threading.Event) -> Iterator[Path]:
        """Locks a cache and yields the directory to mount. `fill` populates a new cache.

        Raises:
            BuildError: waiting for a locked cache timed out, or the build was cancelled.
        """
        folder = self._root / hashlib.sha256(spec.id.encode("utf-8", "surrogateescape")).hexdigest()[:32]
        with contextlib.ExitStack() as held:
            name = self._create_and_lock(spec, folder, held, stop)
            data = folder / name
            # If two builds race, the first to take this lock fills a temporary directory and renames it.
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

    def _create_and_lock(self, spec: MountSpec, folder: Path, held: contextlib.ExitStack, stop: threading.Event) -> str:
        """Returns the name of the locked data directory. Retries if the cache is evicted before it is locked."""
        while True:
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            os.utime(folder)
            try:
                name = self._hold(spec, folder, held, stop)
            except FileNotFoundError:
                continue
            if folder.exists():
                return name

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
                        f"the cache {spec.id} is locked by another build; wait for that build to finish"
                    ) from None
            else:
                return "data"

    def usage(self) -> list[CacheUsage]:
        """Returns the usage of each cache, most recently used first."""
        return [_measure(folder) for folder in self._folders()]

    def trim(self, bytes_max: int = BYTES_MAX) -> int:
        """Evicts least recently used caches until the rest fit into `bytes_max`. Returns the bytes freed."""
        freed = kept = 0
        for folder in self._folders():
            size_bytes = _measure(folder).size_bytes
            if kept + size_bytes > bytes_max and _remove_if_free(folder):
                freed += size_bytes
            else:
                kept += size_bytes
        return freed

    def _folders(self) -> list[Path]:
        return sorted(self._root.iterdir(), key=files.mtime_ns, reverse=True) if self._root.exists() else []

    def _prune(self) -> None:
        for folder in self._folders()[CACHES_MAX:]:
            _remove_if_free(folder)


@contextlib.contextmanager
def _alone(folder: Path) -> Iterator[bool]:
    """Tries to take all locks of a cache and yields whether it succeeded."""
    with contextlib.ExitStack() as held:
        try:
            locks = [held.enter_context(files.locked_if_free(path)) for path in sorted(folder.glob("*.lock"))]
        except FileNotFoundError:
            locks = []  # removed concurrently
        yield bool(locks) and all(locks)


def _remove_if_free(folder: Path) -> bool:
    with _alone(folder) as is_free:
        if is_free:
            files.remove_tree(folder)
        return is_free


def _measure(folder: Path) -> CacheUsage:
    """Measures a cache. The size is saved in a file and reused until the cache is used again."""
    note = folder / "bytes"
    used_at = files.mtime_ns(folder)
    with _alone(folder) as is_free, contextlib.suppress(FileNotFoundError, ValueError):
        if is_free:
            size, _, when = note.read_text().partition(" ")
            if int(when) == used_at:
                return CacheUsage(int(size), in_use=False)
    size_bytes = files.tree_bytes(folder)
    with _alone(folder) as is_free, contextlib.suppress(FileNotFoundError):
        if is_free:
            note.write_text(f"{size_bytes} {used_at}")
            os.utime(folder, ns=(used_at, used_at))  # saving the size does not count as a use
    return CacheUsage(size_bytes, in_use=not is_free)
