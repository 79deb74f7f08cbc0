"""What is in a build's folder, as the node is told it: it asks for the files that it lacks.

An entry is its path, mode and time of change; then a link's target; or a file's size, time of status change and inode,
by which the node sees that it has the file already.
"""

from __future__ import annotations

import os
import stat
import time

from orch_cli.build.request import read_bytes
from orch_cli.errors import CliError
from orch_model.build.session import CONTEXT_BYTES_MAX, ENTRIES_MAX

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Container, Iterator

    from orch_model.build.file_patterns import IgnoreRules

    Entry = list[str | int]

IGNORE_FILE = ".dockerignore"
_IGNORE_BYTES = 1024 * 1024
#: A file that changed so short ago may change again without its times telling: it is sent again next time.
_TOO_NEW_NS = 2_000_000_000


def read_ignore_rules(folder: str, dockerfile: str) -> IgnoreRules | None:
    """``<dockerfile>.dockerignore`` where there is one, else the folder's ``.dockerignore``; None: all is sent.

    Raises:
        CliError: it cannot be read, or a pattern is malformed.
    """
    for path in (f"{dockerfile}.dockerignore", os.path.join(folder, IGNORE_FILE)):
        if not os.path.exists(path):
            continue
        data = read_bytes(path, _IGNORE_BYTES, "correct or remove it")
        from orch_model.build.file_patterns import IgnoreRules, PatternError

        try:
            return IgnoreRules(data.decode("utf-8-sig").splitlines())
        except (PatternError, UnicodeDecodeError) as error:
            raise CliError(f"cannot use {path}", str(error), "correct the line") from error
    return None


def list_folder(folder: str, rules: IgnoreRules | None, used: Container[str] | None = None) -> list[Entry]:
    """The entries below a folder, each folder before its content, in the same order whatever the disk's.

    With `used`, only those paths are listed.

    Raises:
        CliError: it cannot be read, or is larger than a build's folder may be.
    """
    entries: list[Entry] = []
    size = 0
    newest_ns = time.time_ns() - _TOO_NEW_NS
    try:
        for path, status, target in _walk(folder, rules, used):
            mode = status.st_mode
            entry: Entry = [path, mode, max(0, status.st_mtime_ns)]
            if stat.S_ISREG(mode):
                size += status.st_size
                changed_ns = status.st_ctime_ns
                entry += (status.st_size, changed_ns if changed_ns < newest_ns else 0, status.st_ino)
            elif stat.S_ISLNK(mode):
                entry.append(target)
            entries.append(entry)
            if len(entries) > ENTRIES_MAX or size > CONTEXT_BYTES_MAX:
                most = f"{ENTRIES_MAX} entries" if len(entries) > ENTRIES_MAX else f"{CONTEXT_BYTES_MAX >> 30} GiB"
                why = f"it has more than {most}"
                raise CliError(f"cannot build from {folder}", why, f"keep what is not needed out with {IGNORE_FILE}")
    except OSError as error:
        why = f"{error.filename or folder}: {error.strerror}"
        raise CliError(f"cannot read {folder}", why, f"correct it, or keep it out with {IGNORE_FILE}") from error
    return entries


def _walk(
    folder: str, rules: IgnoreRules | None, used: Container[str] | None
) -> Iterator[tuple[str, os.stat_result, str]]:
    """Path, status and link's target of what is sent. Sockets, pipes and devices are no part of a build's folder."""
    #: Folders to look into, last one first, with those above them that were left out and may yet be needed.
    pending: list[tuple[str, tuple[tuple[str, os.stat_result], ...]]] = [("", ())]
    needed = set()
    while pending:
        current, above = pending.pop()
        with os.scandir(f"{folder}/{current}") as scan:
            found = sorted(scan, key=_name)
        below = []
        for entry in found:
            path = f"{current}/{entry.name}" if current else entry.name
            if used is not None and path not in used:
                continue
            status = entry.stat(follow_symlinks=False)
            kind = stat.S_IFMT(status.st_mode)
            is_kept = rules is None or not rules.ignores(path)
            if is_kept and kind in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK):
                for folder_above, its_status in above:
                    if folder_above not in needed:
                        needed.add(folder_above)
                        yield folder_above, its_status, ""
                yield path, status, os.readlink(entry.path) if kind == stat.S_IFLNK else ""
            if kind == stat.S_IFDIR and (is_kept or (rules is not None and rules.has_exceptions)):
                below.append((path, () if is_kept else (*above, (path, status))))
        pending += reversed(below)


def _name(entry: os.DirEntry[str]) -> str:
    return entry.name
