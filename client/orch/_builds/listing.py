"""Lists the files of a build context, so that the node can request only those that it has not cached.

`BuildListing` describes the format of the entries.
"""

import os
import stat
import sys
import threading
import time
from collections.abc import Container, Iterator

from orch_model.builds.file_patterns import IgnoreRules, PatternError
from orch_model.builds.session import CONTEXT_BYTES_MAX, ENTRIES_MAX, IGNORE_BYTES_MAX, RECENT_CHANGE_NS
from orch_rpc.errors import Cancelled, InvalidArgument

Entry = list[str | int]
#: The path and `stat` result of each parent directory of an entry, outermost first.
type _Parents = tuple[tuple[str, os.stat_result], ...]

IGNORE_FILE = ".dockerignore"


def read_bytes(path: str, limit: int, advice: str) -> bytes:
    """Returns the content of a file that must not be larger than `limit` bytes.

    Raises:
        InvalidArgument: the file is unreadable, in which case the error includes `advice`, or it is too large.
    """
    try:
        with open(path, "rb") as stream:
            data = stream.read(limit + 1)
    except OSError as error:
        raise InvalidArgument(f"cannot read {path}", error.strerror or str(error), advice) from error
    if len(data) > limit:
        raise InvalidArgument(f"cannot use {path}", f"it is larger than {limit} bytes", "use a smaller file")
    return data


def read_ignore_rules(directory: str, dockerfile: str) -> IgnoreRules | None:
    """Returns a build context's ignore rules, or None if it has no ignore file.

    ``<dockerfile>.dockerignore`` takes precedence over the ``.dockerignore`` in `directory`.

    Raises:
        InvalidArgument: the file cannot be read, or a pattern is malformed.
    """
    for path in (f"{dockerfile}.dockerignore", os.path.join(directory, IGNORE_FILE)):
        if not os.path.exists(path):
            continue
        data = read_bytes(path, IGNORE_BYTES_MAX, "correct or remove it")
        try:
            return IgnoreRules(data.decode("utf-8-sig").splitlines())
        except (PatternError, UnicodeDecodeError) as error:
            raise InvalidArgument(f"cannot use {path}", str(error), "correct the line") from error
    return None


def list_directory(
    directory: str, rules: IgnoreRules | None, used: Container[str] | None = None, stop: threading.Event | None = None
) -> list[Entry]:
    """Lists a build context as `BuildListing` entries, in a deterministic order with directories before their contents.

    Paths that `rules` ignore are left out. If `used` is given, only the paths in it are listed.

    Raises:
        InvalidArgument: the directory cannot be read, or exceeds the limits of a build context.
        Cancelled: `stop` was set.
    """
    entries: list[Entry] = []
    size = 0
    newest_ns = time.time_ns() - RECENT_CHANGE_NS
    try:
        for path, status, target in _walk(directory, rules, used, stop):
            mode, changed_ns = status.st_mode, status.st_ctime_ns
            # As in Docker, all files from Windows are executable. On Windows, st_ctime is the creation time.
            if sys.platform == "win32":
                mode = mode & ~0o022 | 0o111
                changed_ns = max(changed_ns, status.st_mtime_ns)
            entry: Entry = [path, mode, max(0, status.st_mtime_ns)]
            if stat.S_ISREG(mode):
                size += status.st_size
                entry += (status.st_size, changed_ns if changed_ns < newest_ns else 0, status.st_ino)
            elif stat.S_ISLNK(mode):
                entry.append(target)
            entries.append(entry)
            if len(entries) > ENTRIES_MAX or size > CONTEXT_BYTES_MAX:
                limit = f"{ENTRIES_MAX} entries" if len(entries) > ENTRIES_MAX else f"{CONTEXT_BYTES_MAX >> 30} GiB"
                why = f"it has more than {limit}"
                raise InvalidArgument(f"cannot build from {directory}", why, f"exclude unneeded files in {IGNORE_FILE}")
    except OSError as error:
        why = f"{error.filename or directory}: {error.strerror}"
        raise InvalidArgument(f"cannot read {directory}", why, f"fix it, or exclude it in {IGNORE_FILE}") from error
    return entries


def _walk(
    directory: str, rules: IgnoreRules | None, used: Container[str] | None, stop: threading.Event | None
) -> Iterator[tuple[str, os.stat_result, str]]:
    """Walks a build context, and yields the relative path, `stat` result and symlink target of each entry.

    It skips sockets, pipes and devices, paths that `rules` ignore, and paths that are not in `used`.
    """
    #: A stack of directories to scan, each with its ignored parent directories. Those parents are listed after all if a
    #: negated pattern includes an entry below them.
    pending: list[tuple[str, _Parents]] = [("", ())]
    listed_parents = set()
    has_exceptions = rules is not None and rules.has_exceptions
    while pending:
        if stop and stop.is_set():
            raise Cancelled("the build was cancelled")
        current, ignored_parents = pending.pop()
        with os.scandir(f"{directory}/{current}") as scan:
            found = sorted(scan, key=lambda entry: entry.name)
        below: list[tuple[str, _Parents]] = []
        for entry in found:
            path = f"{current}/{entry.name}" if current else entry.name
            if used is not None and path not in used:
                continue
            status = entry.stat(follow_symlinks=False)
            kind = stat.S_IFMT(status.st_mode)
            is_kept = rules is None or not rules.ignores(path)
            if is_kept and kind in (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK):
                for parent, parent_status in ignored_parents:
                    if parent not in listed_parents:
                        listed_parents.add(parent)
                        yield parent, parent_status, ""
                yield path, status, os.readlink(entry.path) if kind == stat.S_IFLNK else ""
            if kind == stat.S_IFDIR and is_kept:
                below.append((path, ()))
            elif kind == stat.S_IFDIR and has_exceptions:
                below.append((path, (*ignored_parents, (path, status))))
        pending += reversed(below)
