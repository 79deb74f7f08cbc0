"""Terminal and signal handling for foreground containers."""

from __future__ import annotations

import _signal  # type: ignore[import-not-found]  # the C module: `signal` is slow to import
import _socket  # the C module: `socket` is slow to import
import os
import struct

from orch_runtime.errors import InvalidConfig, StartFailed

_FORWARDED = (
    _signal.SIGHUP, _signal.SIGINT, _signal.SIGQUIT, _signal.SIGTERM, _signal.SIGUSR1, _signal.SIGUSR2, _signal.SIGCONT,
    _signal.SIGALRM,
)  # fmt: skip
_RECEIVE_TIMEOUT_S = 10.0


def connect_console(path: str) -> int:
    """Connects to `--console-socket` and returns the descriptor.

    Raises:
        InvalidConfig: The connection failed.
    """
    directory_fd = -1
    try:
        directory_fd = os.open(os.path.dirname(path) or ".", os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        connection = _socket.socket(_socket.AF_UNIX, _socket.SOCK_STREAM)
        # Go through the directory's descriptor, because a socket address is limited to 107 bytes.
        connection.connect(f"/proc/self/fd/{directory_fd}/{os.path.basename(path)}")
    except OSError as error:
        raise InvalidConfig("--console-socket", f"{path}: {error.strerror}") from error
    finally:
        if directory_fd >= 0:
            os.close(directory_fd)
    return connection.detach()


def console_socketpair() -> tuple[_socket.socket, int]:
    """Creates a socket pair for receiving a terminal, and returns our end and the child's."""
    ours, theirs = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_STREAM)
    return ours, theirs.detach()


def receive_terminal(console: _socket.socket) -> int:
    """Receives the terminal's master descriptor.

    Raises:
        StartFailed: The container did not send it.
    """
    console.settimeout(_RECEIVE_TIMEOUT_S)
    try:
        _, ancillary, _, _ = console.recvmsg(64, _socket.CMSG_SPACE(4), _socket.MSG_CMSG_CLOEXEC)
    except OSError as error:
        raise StartFailed(f"cannot receive the container's terminal: {error}", 1) from error
    finally:
        console.close()
    for level, kind, payload in ancillary:
        if level == _socket.SOL_SOCKET and kind == _socket.SCM_RIGHTS:
            return int(struct.unpack("i", payload[:4])[0])
    raise StartFailed("the container did not send its terminal", 1)


def wait_forwarding(pid: int) -> int:
    """Waits for a child while forwarding signals to it. Returns its exit code, or 128 + N for signal N."""

    def forward(number: int, _frame: object) -> None:
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            return

    for number in _FORWARDED:
        _signal.signal(number, forward)
    while True:
        done, status = os.waitpid(-1, 0)
        if done == pid:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code
