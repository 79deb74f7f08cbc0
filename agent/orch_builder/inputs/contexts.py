"""Caches build contexts on the node, so that clients only upload changed files.

A context is stored under a key derived from a client secret. `tree/` holds the files. `index.json` holds their digests
and the client's listing, with each file's size, inode and timestamps. As in git, a file whose entry is unchanged is
assumed to have the same content.

The index is removed while the tree is updated, so an interrupted upload starts over. Nothing is synced to disk, so the
index is only valid until the next reboot.
"""

import contextlib
import hashlib
import json
import os
import re
import secrets
import stat
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self

from orch_builder.errors import BuildError
from orch_images import files
from orch_images.layers.safe_path import NEW_FILE, SafeRoot, is_plain_name, name_on_disk
from orch_kernel.private_root import outside
from orch_model.builds.session import CONTEXT_BYTES_MAX, ENTRIES_MAX
from orch_support.state_files import write_file

#: The least recently used contexts are evicted above this count.
CONTEXTS_MAX = 50
#: The size limit for all contexts combined. A context that is in use is never evicted.
CACHE_BYTES_MAX = 4 * 1024**3
TOO_LARGE = f"the build context has more than {CONTEXT_BYTES_MAX >> 30} GiB; use a .dockerignore"
_KEY = re.compile(r"[0-9a-f]{64}\Z")
_LOCK, _INDEX, _SIZE, _TREE = "lock", "index.json", "bytes", "tree"
_PATH_CHARACTERS_MAX = 4096
_TIME_NS_MAX = 1 << 63
_MODE_MAX = 0o177777

#: Path, mode and mtime in nanoseconds. A link adds its target. A file adds its size, ctime in nanoseconds and inode. A
#: ctime of 0 means that the file is too new for a later change to be detected.
Entry = Sequence[Any]
#: Yields the content of the entry at an index. It is called once per requested entry, in order.
Receive = Callable[[int], Iterator[bytes]]


@dataclass(frozen=True, slots=True)
class BuildContext:
    """A build context that is ready to be read."""

    path: Path
    #: The known SHA-256 digests of files, by path.
    digests: Mapping[str, str] = field(default_factory=dict)
    label: str = "the build context"


def context_key(owner: str, path: str) -> str:
    """Returns the cache key of a client's directory. `owner` is a secret, so other clients cannot derive the key."""
    return hashlib.sha256(f"{owner}\0{path}".encode("utf-8", "surrogateescape")).hexdigest()


class BuildContextStore:
    """The cached build contexts of a node. Several processes may use them concurrently."""

    def __init__(self, root: Path) -> None:
        """Stores contexts under `root`, which is created on first use."""
        self._root = root

    @classmethod
    def for_store(cls, images: Path) -> Self:
        """Returns the contexts of the image store in the directory `images`."""
        return cls(images / "build-contexts")

    @contextlib.contextmanager
    def opened(self, key: str) -> Iterator["ReceivedContext"]:
        """Locks and yields the context for `key`. Yields a temporary one if the key is empty or in use."""
        self._root.mkdir(parents=True, exist_ok=True, mode=0o700)
        with contextlib.ExitStack() as exit_stack:
            # Keep `prune` from removing the directory before it is locked.
            with files.locked(self._root / _LOCK, shared=True):
                directory = self._root / key
                is_cached = bool(key) and self._lock(directory, exit_stack)
                if not is_cached:
                    directory = self._root / secrets.token_hex(32)
                    exit_stack.callback(files.remove_tree, directory)
                    self._lock(directory, exit_stack)
            os.utime(directory)
            yield ReceivedContext(directory)

    @staticmethod
    def _lock(directory: Path, exit_stack: contextlib.ExitStack) -> bool:
        directory.mkdir(exist_ok=True, mode=0o700)
        return exit_stack.enter_context(files.try_lock(directory / _LOCK))

    def prune(self, max_bytes: int = CACHE_BYTES_MAX) -> int:
        """Evicts least recently used contexts above the limits, and incomplete ones. Returns the bytes freed."""
        if not self._root.exists():
            return 0
        with files.try_lock(self._root / _LOCK) as exclusive:
            return self._remove_oldest(max_bytes) if exclusive else 0

    def _remove_oldest(self, max_bytes: int) -> int:
        freed = total = 0
        for number, directory in enumerate(sorted(self._directories(), key=files.mtime_ns, reverse=True), start=1):
            size = _size(directory)
            total += size or 0
            if size is not None and number <= CONTEXTS_MAX and total <= max_bytes:
                continue
            with contextlib.suppress(FileNotFoundError), files.try_lock(directory / _LOCK) as free:
                if free:
                    files.remove_tree(directory)
                    total -= size or 0
                    freed += size or 0
        return freed

    def sizes_bytes(self) -> list[int]:
        """Returns the size of each cached context."""
        return [_size(directory) or 0 for directory in self._directories()]

    def _directories(self) -> list[Path]:
        with contextlib.suppress(FileNotFoundError):
            return [path for path in self._root.iterdir() if _KEY.match(path.name)]
        return []


class ReceivedContext:
    """A cached context that is locked by a build."""

    def __init__(self, directory: Path) -> None:
        """Wraps `directory`. The caller must hold its lock."""
        self.directory = directory
        self._tree = directory / _TREE
        self._old: dict[str, Entry] = {}
        self._digests: dict[str, str] = {}
        self._entries: list[Entry] = []
        self._changed = True

    def compare(self, entries: object) -> list[int]:
        """Compares a client's listing with the cache and returns the indexes of the files to upload.

        Raises:
            BuildError: the listing is malformed or too large.
        """
        known = self._read_index()
        if known and known["entries"] == entries:
            self._digests, self._entries, self._changed = known["digests"], known["entries"], False
            return [position for position, entry in enumerate(self._entries) if len(entry) == 6 and not entry[4]]
        self._entries = _validate_listing(entries)
        if known:
            self._digests = known["digests"]
            self._old = {entry[0]: entry for entry in known["entries"]}
        return [
            position
            for position, entry in enumerate(self._entries)
            if len(entry) == 6 and (not entry[4] or self._old.get(entry[0]) != entry)
        ]

    def receive(self, needed: Sequence[int], content: Receive, label: str) -> BuildContext:
        """Updates the tree to match the listing.

        `content` provides the files that `compare` selected. `label` names the context in error messages.

        Raises:
            BuildError: the content exceeds the size limit for a context.
            DiskFull: there is not enough space.
        """
        if self._changed or needed:
            (self.directory / _INDEX).unlink(missing_ok=True)
            if self._changed and not self._old:
                files.remove_tree(self._tree)
            self._tree.mkdir(exist_ok=True)
            self._tree.chmod(0o755)
            with SafeRoot(str(self._tree)) as root:
                if self._changed:
                    self._reshape(root)
                remaining_bytes = CONTEXT_BYTES_MAX
                for position in needed:
                    entry = self._entries[position]
                    self._digests[entry[0]], size = _write(root, entry, content(position), remaining_bytes)
                    remaining_bytes -= size
                self._set_directory_metadata(root)
            self._write_index()
        return BuildContext(self._tree, self._digests, label)

    def _reshape(self, root: SafeRoot) -> None:
        """Removes entries that were deleted or changed type, and creates directories and links."""
        now = {entry[0]: entry for entry in self._entries}
        for path, entry in reversed(self._old.items()):
            present = now.get(path)
            if present is None or stat.S_IFMT(present[1]) != stat.S_IFMT(entry[1]):
                self._digests.pop(path, None)
                parent, name = root.parent(path)
                (os.rmdir if stat.S_ISDIR(entry[1]) else os.unlink)(name, dir_fd=parent)
                root.forget(_parts(path))
        for entry in self._entries:
            if stat.S_ISDIR(entry[1]):
                os.fchmod(root.directory(_parts(entry[0]), create=True), stat.S_IMODE(entry[1]) | 0o700)
            elif len(entry) == 4 and self._old.get(entry[0]) != entry:
                parent, name = root.clear(entry[0])
                os.symlink(entry[3], name, dir_fd=parent)
                os.utime(name, ns=(entry[2], entry[2]), dir_fd=parent, follow_symlinks=False)

    def _set_directory_metadata(self, root: SafeRoot) -> None:
        for entry in reversed(self._entries):
            if len(entry) == 3:
                _set_metadata(root.directory(_parts(entry[0]), create=False), entry)

    def _read_index(self) -> dict[str, Any] | None:
        try:
            index = json.loads((self.directory / _INDEX).read_bytes())
        except (FileNotFoundError, ValueError):
            return None
        return index if isinstance(index, dict) and index.get("boot") == _boot_id() else None

    def _write_index(self) -> None:
        size = sum(entry[3] for entry in self._entries if len(entry) == 6)
        (self.directory / _SIZE).write_text(str(size))
        index = {"boot": _boot_id(), "entries": self._entries, "digests": self._digests}
        write_file(self.directory / _INDEX, json.dumps(index).encode(), durable=False)


def _validate_listing(entries: object) -> list[Entry]:
    """Validates a listing: directories must precede their content, and no path may leave the context.

    Paths are rewritten in the spelling that they have on disk, so that equal bytes are equal strings.

    Raises:
        BuildError: the listing is malformed or too large.
    """
    if not isinstance(entries, list) or len(entries) > ENTRIES_MAX:
        raise BuildError(f"the build context listing must be a list of at most {ENTRIES_MAX} entries")
    directories = {""}
    seen = set(directories)
    total = 0
    for entry in entries:
        if not _is_entry(entry):
            raise BuildError(f"the build context listing has an invalid entry: {str(entry)[:200]}")
        path = entry[0] = name_on_disk(entry[0])
        mode = entry[1]
        parent, _, name = path.rpartition("/")
        if path in seen or path[:1] == "/" or parent not in directories or not is_plain_name(name):
            raise BuildError(f"the build context listing has an invalid or misplaced path: {path[:200]!r}")
        seen.add(path)
        if stat.S_ISDIR(mode):
            directories.add(path)
        elif stat.S_ISREG(mode):
            total += entry[3]
    if total > CONTEXT_BYTES_MAX:
        raise BuildError(TOO_LARGE)
    return entries


def _is_entry(entry: object) -> bool:
    if not isinstance(entry, list) or len(entry) < 3 or not isinstance(entry[0], str):
        return False
    path, mode, *rest = entry
    if len(path) > _PATH_CHARACTERS_MAX or not _is_number(mode) or mode > _MODE_MAX:
        return False
    if stat.S_ISLNK(mode):
        *numbers, target = rest
        is_target = (
            isinstance(target, str) and 0 < len(name_on_disk(target)) <= _PATH_CHARACTERS_MAX and "\0" not in target
        )
        return len(rest) == 2 and _is_number(*numbers) and is_target
    counts = {stat.S_IFDIR: 1, stat.S_IFREG: 4}
    return len(rest) == counts.get(stat.S_IFMT(mode)) and _is_number(*rest)


def _is_number(*values: object) -> bool:
    return all(type(value) is int and 0 <= value < _TIME_NS_MAX for value in values)


def _parts(path: str) -> tuple[str, ...]:
    return tuple(path.split("/"))


def _set_metadata(descriptor: int, entry: Entry) -> None:
    os.fchmod(descriptor, stat.S_IMODE(entry[1]))
    os.utime(descriptor, ns=(entry[2], entry[2]))


def _write(root: SafeRoot, entry: Entry, parts: Iterator[bytes], remaining_bytes: int) -> tuple[str, int]:
    """Replaces an entry with a new file and returns its digest and size."""
    parent, name = root.clear(entry[0])
    total = hashlib.sha256()
    size = 0
    descriptor = os.open(name, NEW_FILE, 0o600, dir_fd=parent)
    with os.fdopen(descriptor, "wb") as file:
        for part in parts:
            size += len(part)
            if size > remaining_bytes:
                raise BuildError(TOO_LARGE)
            total.update(part)
            files.require_space(descriptor, len(part))
            file.write(part)
        file.flush()
        _set_metadata(descriptor, entry)
    return total.hexdigest(), size


def _boot_id() -> str:
    return outside(Path("/proc/sys/kernel/random/boot_id").read_text).strip()


def _size(directory: Path) -> int | None:
    """Returns the size of a context in bytes, or None if its upload never finished."""
    try:
        return int((directory / _SIZE).read_text())
    except (FileNotFoundError, ValueError):
        return None
