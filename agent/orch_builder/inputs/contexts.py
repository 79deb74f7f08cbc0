"""Caches build contexts on the node, so that clients only upload changed files.

A context is stored under a key derived from a client secret. `tree/` holds the files. `index.json` holds their digests
and the client's listing, with each file's size, inode and timestamps. As in git, a file whose entry is unchanged is
assumed to have the same content. `digests.json` holds the digests of the sources of COPY steps.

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
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Annotated, Any, Self

import msgspec

from orch_builder.errors import BuildError
from orch_images import files
from orch_images.layers.safe_path import NEW_FILE, SafeRoot, is_plain_name, name_on_disk
from orch_images.remembered_digests import RememberedDigests
from orch_kernel.private_root import outside
from orch_kernel.process import boot_id
from orch_model.builds.session import CONTEXT_BYTES_MAX, ENTRIES_MAX
from orch_support.state_files import write_file

#: The maximum number of cached contexts. Beyond it, the least recently used are evicted.
CONTEXTS_MAX = 50
#: The size limit for all contexts combined. A context that is in use is never evicted.
CACHE_BYTES_MAX = 4 * 1024**3
TOO_LARGE = f"the build context has more than {CONTEXT_BYTES_MAX >> 30} GiB; use a .dockerignore"
_KEY = re.compile(r"[0-9a-f]{64}\Z")
_LOCK = "lock"
_INDEX = "index.json"
_SIZE = "bytes"
_TREE = "tree"
_PATH_CHARACTERS_MAX = 4096
_MODE_MAX = 0o177777
_Number = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class _Entry(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """One file, directory or symlink in a client's listing of a build context.

    The file type in `mode` determines the subclass, and so which further fields the row has.
    """

    path: Annotated[str, msgspec.Meta(max_length=_PATH_CHARACTERS_MAX)]
    mode: int
    mtime_ns: _Number


class _Directory(_Entry):
    pass


class _Link(_Entry):
    target: str


class _File(_Entry):
    size_bytes: _Number
    #: The file's change time, or 0 if the file is so new that a later change could go undetected. Such a file is always
    #: uploaded.
    ctime_ns: _Number
    inode: _Number


_ENTRY_TYPES: dict[int, type[_Entry]] = {stat.S_IFDIR: _Directory, stat.S_IFLNK: _Link, stat.S_IFREG: _File}


class _Index(msgspec.Struct):
    """The `index.json` of a cached build context: its listing, its file digests and the node's boot ID."""

    boot: str
    #: The rows of the client's listing, which were validated before they were stored.
    entries: list[Any]
    digests: dict[str, str]

    def typed_entries(self) -> list[_Entry]:
        return [_ENTRY_TYPES[stat.S_IFMT(mode)](path, mode, *rest) for path, mode, *rest in self.entries]


#: Yields the content of the file at a given position in the listing, in parts. It is called once for each requested
#: file, in order.
Receive = Callable[[int], Iterator[bytes]]


@dataclass(frozen=True, slots=True)
class BuildContext:
    """A directory on the node that has all the files of a build context, ready for COPY and ADD to read."""

    path: Path
    #: The known SHA-256 digests of files, by path.
    digests: Mapping[str, str] = field(default_factory=dict)
    label: str = "the build context"
    #: The digests of COPY sources that earlier builds computed. None if the context came from an archive or a URL.
    remembered: RememberedDigests | None = None


def context_key(client_secret: str, path: str) -> str:
    """Returns the key under which the node caches a client's context directory.

    Only the client knows `client_secret`, so other clients cannot derive the key.
    """
    return hashlib.sha256(f"{client_secret}\0{path}".encode("utf-8", "surrogateescape")).hexdigest()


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
    def opened(self, key: str) -> Iterator[ReceivedContext]:
        """Locks the cached build context with this key, creating it if necessary, and yields it.

        If the key is empty or another build holds the lock, yields a temporary context that is deleted afterwards.
        """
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
        """Evicts the least recently used contexts above the limits, and those whose upload never finished.

        Returns the bytes freed.
        """
        if not self._root.exists():
            return 0
        with files.try_lock(self._root / _LOCK) as exclusive:
            return self._remove_oldest(max_bytes) if exclusive else 0

    def _remove_oldest(self, max_bytes: int) -> int:
        freed = total = 0
        for number, directory in enumerate(sorted(self._directories(), key=files.mtime_ns, reverse=True), start=1):
            size = _size(directory)
            total += size or 0
            is_within_limits = number <= CONTEXTS_MAX and total <= max_bytes
            if size is not None and is_within_limits:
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
    """The node's copy of a client's build context, locked by one build.

    `compare` finds the files that the client must upload, and `receive` then updates the copy.
    """

    def __init__(self, directory: Path) -> None:
        """Wraps `directory`. The caller must hold its lock."""
        self.directory = directory
        self._tree = directory / _TREE
        self._old: dict[str, _Entry] = {}
        self._digests: dict[str, str] = {}
        self._entries: list[_Entry] = []
        self._changed = True

    def compare(self, entries: object) -> list[int]:
        """Compares a client's listing with the cached context, and returns which files must be uploaded.

        The result lists positions in `entries`.

        Raises:
            BuildError: the listing is malformed or too large.
        """
        known = self._read_index()
        if known:
            self._digests = known.digests
            self._old = {entry.path: entry for entry in known.typed_entries()}
            self._changed = known.entries != entries
        self._entries = _validate_listing(entries) if self._changed else list(self._old.values())
        return [position for position, entry in enumerate(self._entries) if self._needs_upload(entry)]

    def _needs_upload(self, entry: _Entry) -> bool:
        return isinstance(entry, _File) and (not entry.ctime_ns or self._old.get(entry.path) != entry)

    def receive(self, needed: Sequence[int], content: Receive, label: str) -> BuildContext:
        """Updates the node's copy of the context to match the client's listing, and returns the context.

        `needed` is the result of `compare`, and `content` provides those files. `label` names the context in error
        messages.

        Raises:
            BuildError: the content exceeds the size limit for a context.
            DiskFull: there is not enough space.
        """
        remembered = RememberedDigests(self.directory)
        if self._changed or needed:
            remembered.forget()
            (self.directory / _INDEX).unlink(missing_ok=True)
            if self._changed and not self._old:  # Without an index, nothing is known about the files that are there.
                files.remove_tree(self._tree)
            self._tree.mkdir(exist_ok=True)
            self._tree.chmod(0o755)
            with SafeRoot(str(self._tree)) as root:
                if self._changed:
                    self._reshape(root)
                remaining_bytes = CONTEXT_BYTES_MAX
                for position in needed:
                    entry = self._entries[position]
                    self._digests[entry.path], size = _write(root, entry, content(position), remaining_bytes)
                    remaining_bytes -= size
                self._set_directory_metadata(root)
            self._write_index()
        return BuildContext(self._tree, self._digests, label, remembered)

    def _reshape(self, root: SafeRoot) -> None:
        """Makes the directories and symlinks of the cached context match the client's new listing.

        Entries that were deleted or changed type are removed first. File contents are written separately.
        """
        now = {entry.path: entry for entry in self._entries}
        for path, entry in reversed(self._old.items()):
            if type(now.get(path)) is not type(entry):
                self._digests.pop(path, None)
                parent, name = root.parent(path)
                remove = os.rmdir if isinstance(entry, _Directory) else os.unlink
                remove(name, dir_fd=parent)
                root.forget(_parts(path))
        for entry in self._entries:
            if isinstance(entry, _Directory):
                os.fchmod(root.directory(_parts(entry.path), create=True), stat.S_IMODE(entry.mode) | 0o700)
            elif isinstance(entry, _Link) and self._old.get(entry.path) != entry:
                parent, name = root.clear(entry.path)
                os.symlink(entry.target, name, dir_fd=parent)
                os.utime(name, ns=(entry.mtime_ns, entry.mtime_ns), dir_fd=parent, follow_symlinks=False)

    def _set_directory_metadata(self, root: SafeRoot) -> None:
        for entry in reversed(self._entries):
            if isinstance(entry, _Directory):
                _set_metadata(root.directory(_parts(entry.path), create=False), entry)

    def _read_index(self) -> _Index | None:
        try:
            # msgspec's own codec refuses the surrogates in a path that is not UTF-8.
            index = msgspec.convert(json.loads((self.directory / _INDEX).read_bytes()), _Index)
        except FileNotFoundError, ValueError, msgspec.ValidationError:
            return None
        return index if index.boot == outside(boot_id) else None

    def _write_index(self) -> None:
        (self.directory / _SIZE).write_text(str(_total_bytes(self._entries)))
        index = msgspec.to_builtins(_Index(outside(boot_id), self._entries, self._digests))
        write_file(self.directory / _INDEX, json.dumps(index).encode(), durable=False)


def _validate_listing(entries: object) -> list[_Entry]:
    """Parses and validates a client's listing of a build context, and returns its entries.

    Directories must precede their content, and no path may leave the context. Paths are normalised to the spelling that
    they have on disk, so that two paths with equal bytes are equal strings.

    Raises:
        BuildError: the listing is malformed or too large.
    """
    if not isinstance(entries, list) or len(entries) > ENTRIES_MAX:
        raise BuildError(f"the build context listing must be a list of at most {ENTRIES_MAX} entries")
    directories = {""}
    checked: dict[str, _Entry] = {}
    for row in entries:
        entry = _parse_entry(row)
        if entry is None:
            raise BuildError(f"the build context listing has an invalid entry: {str(row)[:200]}")
        path = entry.path = name_on_disk(entry.path)
        parent, _, name = path.rpartition("/")
        is_in_listed_directory = not path.startswith("/") and parent in directories and is_plain_name(name)
        if path in checked or not is_in_listed_directory:
            raise BuildError(f"the build context listing has an invalid or misplaced path: {path[:200]!r}")
        checked[path] = entry
        if isinstance(entry, _Directory):
            directories.add(path)
    if _total_bytes(checked.values()) > CONTEXT_BYTES_MAX:
        raise BuildError(TOO_LARGE)
    return list(checked.values())


def _parse_entry(row: object) -> _Entry | None:
    """Parses one row of a client's context listing, or returns None if the row is invalid."""
    match row:
        case [_, int(mode), *_] if 0 <= mode <= _MODE_MAX and stat.S_IFMT(mode) in _ENTRY_TYPES:
            with contextlib.suppress(msgspec.ValidationError, UnicodeError):
                entry = msgspec.convert(row, _ENTRY_TYPES[stat.S_IFMT(mode)])
                if not isinstance(entry, _Link) or _is_link_target(entry.target):
                    return entry
    return None


def _is_link_target(target: str) -> bool:
    return 0 < len(name_on_disk(target)) <= _PATH_CHARACTERS_MAX and "\0" not in target


def _total_bytes(entries: Iterable[_Entry]) -> int:
    return sum(entry.size_bytes for entry in entries if isinstance(entry, _File))


def _parts(path: str) -> tuple[str, ...]:
    return tuple(path.split("/"))


def _set_metadata(descriptor: int, entry: _Entry) -> None:
    os.fchmod(descriptor, stat.S_IMODE(entry.mode))
    os.utime(descriptor, ns=(entry.mtime_ns, entry.mtime_ns))


def _write(root: SafeRoot, entry: _Entry, parts: Iterator[bytes], remaining_bytes: int) -> tuple[str, int]:
    """Writes an uploaded file into the cached context, replacing whatever is at its path.

    Returns the file's SHA-256 digest in hexadecimal, and its size in bytes.

    Raises:
        BuildError: the file is larger than `remaining_bytes`.
        DiskFull: there is not enough space.
    """
    parent, name = root.clear(entry.path)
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


def _size(directory: Path) -> int | None:
    """Returns the size of a context in bytes, or None if its upload never finished."""
    try:
        return int((directory / _SIZE).read_text())
    except FileNotFoundError, ValueError:
        return None
