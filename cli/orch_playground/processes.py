"""Finds and signals processes. Each is identified by PID and start time, to guard against PID reuse."""

import ctypes
import os
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final

_POLL_S: Final = 0.01
_SYS_PIDFD_SEND_SIGNAL: Final = 424


@dataclass(frozen=True)
class ProcessId:
    """Identifies a process by its PID and start time, so that a reused PID is not mistaken for the process.

    `start_time` is in clock ticks since boot (proc(5), stat field 22).
    """

    pid: int
    start_time: int

    def is_alive(self) -> bool:
        """Returns whether the process is still running. A zombie does not count as running."""
        return identify(self.pid) == self

    def kill(self) -> None:
        """Sends SIGKILL if the process still exists."""
        self.send(signal.SIGKILL)

    def send(self, number: int) -> bool:
        """Sends a signal. Returns False if the process no longer exists."""
        try:
            handle = os.open(f"/proc/{self.pid}", os.O_RDONLY | os.O_DIRECTORY)
        except FileNotFoundError, ProcessLookupError:
            return False
        try:
            # Checking after the open ensures that the handle does not refer to a reused PID.
            if not self.is_alive():
                return False
            _send_signal(handle, number)
        except ProcessLookupError:
            return False
        finally:
            os.close(handle)
        return True

    def is_stopped(self) -> bool:
        """Returns whether the process is stopped by a signal."""
        return _state(self.pid) == b"T"


def _send_signal(proc_directory: int, number: int) -> None:
    """Calls pidfd_send_signal(2) on an open /proc/PID. Some builds of Python lack `signal.pidfd_send_signal`."""
    if ctypes.CDLL(None, use_errno=True).syscall(_SYS_PIDFD_SEND_SIGNAL, proc_directory, number, None, 0) < 0:
        error = ctypes.get_errno()
        raise OSError(error, os.strerror(error))


def identify(pid: int) -> ProcessId | None:
    """Returns the identity of the running process with this PID, or None."""
    fields = _stat(pid)
    has_exited = not fields or fields[0] in {b"Z", b"X"}
    return None if has_exited else ProcessId(pid, int(fields[19]))


def _state(pid: int) -> bytes:
    fields = _stat(pid)
    return fields[0] if fields else b"X"


def _stat(pid: int) -> list[bytes]:
    """Returns the fields of /proc/PID/stat that follow the command name, or [] if the process does not exist.

    The name is skipped because it can itself contain spaces and parentheses.
    """
    try:
        stat = Path(f"/proc/{pid}/stat").read_bytes()
    except FileNotFoundError, ProcessLookupError:
        return []
    return stat[stat.rindex(b")") + 2 :].split()


def all_pids() -> Iterator[int]:
    """Yields the PID of every visible process."""
    for name in os.listdir("/proc"):
        if name.isdecimal():
            yield int(name)


def in_network_namespace(*namespaces: Path) -> list[ProcessId]:
    """Returns the processes in the given network namespaces, skipping paths that do not exist."""
    inodes = {inode for inode in map(_inode, namespaces) if inode is not None}
    if not inodes:
        return []
    return _identities(pid for pid in all_pids() if _inode(Path(f"/proc/{pid}/ns/net")) in inodes)


def _inode(path: Path) -> tuple[int, int] | None:
    try:
        stat = path.stat()
    except FileNotFoundError, ProcessLookupError, PermissionError:
        return None
    return stat.st_dev, stat.st_ino


def with_directory_option(*directories: Path) -> list[ProcessId]:
    """Returns the processes whose ``--run-dir`` or ``--root`` is within one of the directories.

    This also finds a process that has not yet entered its namespace, or has left it temporarily.
    """
    paths = {str(directory).encode() for directory in directories}
    prefixes = tuple(f"{directory}/".encode() for directory in directories)

    def matches(pid: int) -> bool:
        try:
            words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
        except FileNotFoundError, ProcessLookupError:
            return False
        return any(
            option in {b"--run-dir", b"--root"} and (value in paths or value.startswith(prefixes))
            for option, value in pairwise(words)
        )

    return _identities(pid for pid in all_pids() if matches(pid))


def _identities(pids: Iterable[int]) -> list[ProcessId]:
    return [identity for identity in map(identify, pids) if identity is not None]


def kill_until_gone(find: Callable[[], Iterable[ProcessId]], timeout_s: float) -> list[ProcessId]:
    """Kills the processes that ``find`` returns, again and again, until there are none or ``timeout_s`` has passed.

    The repetition catches processes that fork meanwhile. Returns the processes that have survived.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        remaining = list(find())
        if not remaining or time.monotonic() > deadline:
            return remaining
        for identity in remaining:
            identity.kill()
        time.sleep(_POLL_S)


def wait_until(condition: Callable[[], bool], timeout_s: float) -> bool:
    """Polls until the condition holds. Returns False on timeout."""
    deadline = time.monotonic() + timeout_s
    while not condition():
        if time.monotonic() > deadline:
            return False
        time.sleep(_POLL_S)
    return True
