"""Records which files and variables the loader reads, so that a release can store them. See decision 125.

Only what a stack refers to is recorded. The rest of the client's environment and of the project's ``.env`` stays on the
client. Other env files, such as those of services and of included projects, are recorded whole.
"""

import os
from collections import UserDict
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import PurePath
from typing import override

from orch_compose.syntax.encoding import decode, replace_invalid
from orch_proto import defaults
from orch_proto.specs_pb2 import StackFile, StackSource

#: A function that takes a path and a size limit, and returns at most ``limit + 1`` bytes of the file, or raises
#: OSError.
type ReadFile = Callable[[str, int], bytes]


def project_path(path: str, directory: str) -> str:
    """Returns the path under which a source stores a file: from the project directory, with forward slashes."""
    with suppress(ValueError):  # On Windows, no relative path leads to another drive.
        path = os.path.relpath(path, directory or ".")
    return replace_invalid(PurePath(path).as_posix())


class Inputs:
    """The files and variables that one run of the loader has read.

    Args:
        read_file: reads a file.
        directory: the project directory.
        stored: the variables that are stored with the stack.
    """

    def __init__(self, read_file: ReadFile, directory: str, stored: Mapping[str, str]) -> None:
        self._read_file = read_file
        self._directory = directory
        self._stored = stored
        self._files: dict[str, str] = {}
        self._used: set[str] = set()
        self._local: dict[str, str] = {}
        self._is_reading_content = False

    def read_file(self, path: str, limit: int) -> bytes:
        """Reads and records a file. This is a `ReadFile`."""
        data = self._read_file(path, limit)
        if not self._is_reading_content:
            self._files[project_path(path, self._directory)] = replace_invalid(decode(data))
        return data

    def watch(self, variables: Mapping[str, str]) -> Mapping[str, str]:
        """Returns a view of `variables` that records every lookup. Extend it with `layered`, and never copy it."""
        return _WatchedVariables(variables, self._record_lookup)

    def is_stored(self, name: str) -> bool:
        """Returns whether a variable is stored with the stack."""
        return name in self._stored

    def _record_lookup(self, name: str, value: str | None) -> None:
        self._used.add(replace_invalid(name))
        if value is not None and name not in self._stored and not self._is_reading_content:
            self._local[replace_invalid(name)] = replace_invalid(value)

    @contextmanager
    def reading_content(self) -> Iterator[None]:
        """Returns a context manager in which no file or value is recorded, for the content of a secret or config."""
        self._is_reading_content = True
        try:
            yield
        finally:
            self._is_reading_content = False

    def source(self, compose_files: Iterable[StackFile], profiles: Iterable[str]) -> StackSource:
        """Returns what was read as the source of a release. If that is too large, the result has no files."""
        variables = StackSource(stored_variables=self._stored, used_variables=sorted(self._used))
        source = StackSource(
            compose_files=compose_files,
            directory=replace_invalid(PurePath(os.path.splitdrive(self._directory)[1]).as_posix()),
            profiles=sorted(profiles),
            local_variables=self._local,
            is_complete=True,
        )
        merged = {file.path for file in source.compose_files}
        for path in sorted(self._files.keys() - merged):
            source.other_files.add(path=path, text=self._files[path])
        if source.ByteSize() > defaults.STACK_SOURCE_BYTES:
            return variables
        source.MergeFrom(variables)
        return source


class _WatchedVariables(UserDict[str, str]):
    def __init__(self, variables: Mapping[str, str], on_lookup: Callable[[str, str | None], None]) -> None:
        super().__init__(variables)
        self._on_lookup = on_lookup

    @override
    def __contains__(self, name: object) -> bool:
        self._on_lookup(str(name), self.data.get(str(name)))
        return name in self.data

    @override
    def __getitem__(self, name: str) -> str:
        self._on_lookup(name, self.data.get(name))
        return self.data[name]
