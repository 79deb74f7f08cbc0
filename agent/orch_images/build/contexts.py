"""The folders that builds read, kept on the node between builds: a client sends only what has changed since.

Each folder of a client has one here, by a key that needs a secret of that client: `tree/` with the files, and
`index.json` with the client's own listing of them (for a file its size, inode and times) and their digests. An entry
that reads as it did is taken to be the same file, as git does. While the tree is changed there is no index: what a kill
leaves is sent anew. The index holds for the boot that wrote it, as nothing waits for the disk.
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

from orch_images import files
from orch_images.build_errors import BuildError
from orch_model.build.session import CONTEXT_BYTES_MAX, ENTRIES_MAX
from orch_model.support.state_files import write_file

#: Folders that are kept; the least recently used go first.
FOLDERS_MAX = 50
#: Their files together; a folder in use is never removed.
KEPT_BYTES_MAX = 4 * 1024**3
_KEY = re.compile(r"[0-9a-f]{64}\Z")
_LOCK, _INDEX, _SIZE, _TREE = "lock", "index.json", "bytes", "tree"
_PATH_CHARACTERS_MAX = 4096
_TIME_NS_MAX = 1 << 63

#: Path, mode and time of change in ns; then a link's target; or a file's size, time of status change in ns (0: too new
#: to be told from a later change) and inode.
Entry = Sequence[Any]
#: Gives the content of the entry at a position, once for each that was asked for and in their order.
Receive = Callable[[int], Iterator[bytes]]


@dataclass(frozen=True, slots=True)
class ContextFolder:
    """A folder as a build reads it."""

    path: Path
    #: SHA-256 of each file, by its path, where known.
    digests: Mapping[str, str] = field(default_factory=dict)
    described: str = "the build's folder"


def folder_key(owner: str, path: str) -> str:
    """Names a client's folder; `owner` is a secret, so that nobody else gets at what is kept of it."""
    return hashlib.sha256(f"{owner}\0{path}".encode("utf-8", "surrogateescape")).hexdigest()


class BuildContextStore:
    """The kept folders below one folder; safe for several processes."""

    def __init__(self, root: Path) -> None:
        """Keep them below `root`, made when first needed."""
        self._root = root

    @classmethod
    def of(cls, images: Path) -> Self:
        """Those of the image store at a folder."""
        return cls(images / "build-contexts")

    @contextlib.contextmanager
    def opened(self, key: str) -> Iterator["ReceivedContext"]:
        """The folder of a key, for the time of a build; one for this once if another build has it, or without a key."""
        self._root.mkdir(parents=True, exist_ok=True, mode=0o700)
        with contextlib.ExitStack() as held:
            # Nothing is removed between its making and its lock.
            with files.locked(self._root / _LOCK, shared=True):
                folder = self._root / key
                lasting = bool(key) and self._hold(folder, held)
                if not lasting:
                    folder = self._root / secrets.token_hex(32)
                    held.callback(files.remove_tree, folder)
                    self._hold(folder, held)
            os.utime(folder)
            yield ReceivedContext(folder)

    @staticmethod
    def _hold(folder: Path, held: contextlib.ExitStack) -> bool:
        folder.mkdir(exist_ok=True, mode=0o700)
        return held.enter_context(files.locked_if_free(folder / _LOCK))

    def prune(self, most_bytes: int = KEPT_BYTES_MAX) -> int:
        """Remove what has not been used for longest beyond the bounds, and what killed builds left; the bytes freed."""
        if not self._root.exists():
            return 0
        with files.locked_if_free(self._root / _LOCK) as alone:
            return self._remove_oldest(most_bytes) if alone else 0

    def _remove_oldest(self, most_bytes: int) -> int:
        freed = total = 0
        for number, folder in enumerate(sorted(self._folders(), key=_used_at, reverse=True), start=1):
            size = _size(folder)
            total += size or 0
            if size is not None and number <= FOLDERS_MAX and total <= most_bytes:
                continue
            with contextlib.suppress(FileNotFoundError), files.locked_if_free(folder / _LOCK) as free:
                if free:
                    files.remove_tree(folder)
                    total -= size or 0
                    freed += size or 0
        return freed

    def sizes_bytes(self) -> list[int]:
        """What each kept folder takes up."""
        return [_size(folder) or 0 for folder in self._folders()]

    def _folders(self) -> list[Path]:
        with contextlib.suppress(FileNotFoundError):
            return [path for path in self._root.iterdir() if _KEY.match(path.name)]
        return []


class ReceivedContext:
    """One kept folder while a build has it."""

    def __init__(self, folder: Path) -> None:
        """Work on `folder`, whose lock is held."""
        self._folder = folder
        self._tree = folder / _TREE
        self._old: dict[str, Entry] = {}
        self._digests: dict[str, str] = {}
        self._entries: list[Entry] = []
        self._changed = True

    def compare(self, entries: object) -> list[int]:
        """Take a client's listing; the positions of the files that it has to send.

        Raises:
            BuildError: the listing is malformed, or too large.
        """
        known = self._read_index()
        if known and known["entries"] == entries:
            self._digests, self._entries, self._changed = known["digests"], known["entries"], False
            return [position for position, entry in enumerate(self._entries) if len(entry) == 6 and not entry[4]]
        self._entries = _checked(entries)
        if known:
            self._digests = known["digests"]
            self._old = {entry[0]: entry for entry in known["entries"]}
        return [
            position
            for position, entry in enumerate(self._entries)
            if len(entry) == 6 and (not entry[4] or self._old.get(entry[0]) != entry)
        ]

    def receive(self, needed: Sequence[int], content: Receive, described: str) -> ContextFolder:
        """Bring the tree to what the listing says; `content` gives the files that `compare` asked for.

        Errors call it as `described`.

        Raises:
            BuildError: there is more content than a build's folder may have.
        """
        if self._changed or needed:
            (self._folder / _INDEX).unlink(missing_ok=True)
            if self._changed:
                self._reshape()
            room = CONTEXT_BYTES_MAX
            for position in needed:
                path, mode, changed_ns = self._entries[position][:3]
                self._digests[path], size = _write(self._tree / path, content(position), room)
                room -= size
                os.chmod(self._tree / path, stat.S_IMODE(mode))  # noqa: PTH101 - as quick as can be: there are thousands
                os.utime(self._tree / path, ns=(changed_ns, changed_ns))
            self._date_folders()
            self._write_index()
        return ContextFolder(self._tree, self._digests, described)

    def _reshape(self) -> None:
        """Remove what is gone or has become of another kind, and make folders and links."""
        if not self._old:
            files.remove_tree(self._tree)
        self._tree.mkdir(exist_ok=True)
        self._tree.chmod(0o755)
        now = {entry[0]: entry for entry in self._entries}
        for path, entry in reversed(self._old.items()):
            present = now.get(path)
            if present is None or stat.S_IFMT(present[1]) != stat.S_IFMT(entry[1]):
                self._digests.pop(path, None)
                (self._tree / path).rmdir() if stat.S_ISDIR(entry[1]) else (self._tree / path).unlink()
        for entry in self._entries:
            path = self._tree / entry[0]
            if stat.S_ISDIR(entry[1]):
                path.mkdir(exist_ok=True)
                path.chmod(stat.S_IMODE(entry[1]) | 0o700)
            elif len(entry) == 4 and self._old.get(entry[0]) != entry:
                path.unlink(missing_ok=True)
                path.symlink_to(entry[3])
                os.utime(path, ns=(entry[2], entry[2]), follow_symlinks=False)

    def _date_folders(self) -> None:
        for entry in reversed(self._entries):
            if len(entry) == 3:
                path = self._tree / entry[0]
                path.chmod(stat.S_IMODE(entry[1]))
                os.utime(path, ns=(entry[2], entry[2]))

    def _read_index(self) -> dict[str, Any] | None:
        try:
            index = json.loads((self._folder / _INDEX).read_bytes())
        except (FileNotFoundError, ValueError):
            return None
        return index if isinstance(index, dict) and index.get("boot") == _boot() else None

    def _write_index(self) -> None:
        size = sum(entry[3] for entry in self._entries if len(entry) == 6)
        (self._folder / _SIZE).write_text(str(size))
        index = {"boot": _boot(), "entries": self._entries, "digests": self._digests}
        write_file(self._folder / _INDEX, json.dumps(index).encode(), durable=False)


def _checked(entries: object) -> list[Entry]:
    """A client's listing, each folder before its content and nothing outside.

    Raises:
        BuildError: it is malformed, or too large.
    """
    if not isinstance(entries, list) or len(entries) > ENTRIES_MAX:
        raise BuildError(f"the build's folder is no listing of at most {ENTRIES_MAX} entries")
    folders = {""}
    seen = set(folders)
    total = 0
    for entry in entries:
        if not _is_entry(entry):
            raise BuildError(f"the listing of the build's folder holds {str(entry)[:200]}, which is no entry")
        path, mode = entry[0], entry[1]
        parent, _, name = path.rpartition("/")
        if path in seen or path[:1] == "/" or parent not in folders or name in ("", ".", "..") or "\0" in path:
            raise BuildError(f"the listing of the build's folder holds {path[:200]!r} where it cannot be")
        seen.add(path)
        if stat.S_ISDIR(mode):
            folders.add(path)
        elif stat.S_ISREG(mode):
            total += entry[3]
    if total > CONTEXT_BYTES_MAX:
        raise BuildError(f"the build's folder has more than {CONTEXT_BYTES_MAX >> 30} GiB; use a .dockerignore")
    return entries


def _is_entry(entry: object) -> bool:
    if not isinstance(entry, list) or len(entry) < 3 or not isinstance(entry[0], str):
        return False
    path, mode, *rest = entry
    if len(path) > _PATH_CHARACTERS_MAX or not _is_number(mode):
        return False
    if stat.S_ISLNK(mode):
        *numbers, target = rest
        is_target = isinstance(target, str) and 0 < len(target) <= _PATH_CHARACTERS_MAX and "\0" not in target
        return len(rest) == 2 and _is_number(*numbers) and is_target
    counts = {stat.S_IFDIR: 1, stat.S_IFREG: 4}
    return len(rest) == counts.get(stat.S_IFMT(mode)) and _is_number(*rest)


def _is_number(*values: object) -> bool:
    return all(type(value) is int and 0 <= value < _TIME_NS_MAX for value in values)


def _write(path: Path, parts: Iterator[bytes], room: int) -> tuple[str, int]:
    """Write a new file in the place of whatever is there; its digest and size."""
    path.unlink(missing_ok=True)
    total = hashlib.sha256()
    size = 0
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
    with os.fdopen(descriptor, "wb", buffering=0) as file:
        for part in parts:
            size += len(part)
            if size > room:
                raise BuildError(f"the build's folder has more than {CONTEXT_BYTES_MAX >> 30} GiB; use a .dockerignore")
            total.update(part)
            file.write(part)
    return total.hexdigest(), size


def _boot() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text().strip()


def _size(folder: Path) -> int | None:
    """What a folder's files take up; None for one that a killed build left."""
    try:
        return int((folder / _SIZE).read_text())
    except (FileNotFoundError, ValueError):
        return None


def _used_at(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except FileNotFoundError:
        return 0
