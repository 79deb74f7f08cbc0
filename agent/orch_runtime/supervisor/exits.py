"""Reads the exit journal, the file in which the keeper records the exit status of each container and command."""

from __future__ import annotations

import os

from orch_runtime.keeper import JOURNAL_EMPTY_BYTES
from orch_runtime.supervisor.failures import log_failure

_READ_BYTES = 65536


class ExitJournal:
    """An incremental reader of ROOT/exits.journal, in which the keeper records the exits of its child processes.

    It may return an entry twice, so consumers must be idempotent.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._fd = -1
        self._inode = 0
        self._offset = 0

    def read(self) -> list[tuple[int, int, int, int]]:
        """Returns the exits that were journaled since the last call.

        Each is (PID, start time of the process, exit code or -N for signal N, time of the exit in Unix milliseconds).
        """
        entries: list[tuple[int, int, int, int]] = []
        while True:
            if self._fd < 0:
                try:
                    self._fd = os.open(self._path, os.O_RDONLY | os.O_CLOEXEC)
                except FileNotFoundError:
                    return entries
                self._inode = os.fstat(self._fd).st_ino
                self._offset = 0
            self._read_file(entries)
            if os.stat(self._path).st_ino == self._inode:
                return entries
            # The keeper has replaced the journal, so continue with the new file.
            os.close(self._fd)
            self._fd = -1

    def _read_file(self, entries: list[tuple[int, int, int, int]]) -> None:
        while True:
            data = os.pread(self._fd, _READ_BYTES, self._offset)
            end = data.rfind(b"\n") + 1
            if not end and len(data) == _READ_BYTES:
                end = len(data)  # a corrupt entry must not block later ones
            if not end:
                return
            self._offset += end
            for line in data[:end].splitlines():
                try:
                    pid, start, status, when = map(int, line.split())
                except ValueError as error:
                    log_failure("exit_journal.line_skipped", error, path=self._path)
                else:
                    entries.append((pid, start, status, when))

    def consumed(self) -> int:
        """Returns how many bytes of the exit journal have been read, so that the keeper can be told to empty it.

        Returns 0 while the journal is too small to be worth emptying.
        """
        return self._offset if self._offset >= JOURNAL_EMPTY_BYTES else 0
