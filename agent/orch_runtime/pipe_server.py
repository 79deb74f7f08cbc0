"""The pipe server, a helper process that reads, writes and closes containers' pipes for a client that must not block.

A process that waits in splice(2) or sendfile(2) holds its pipe's lock. Every read, write and ioctl of that pipe then
blocks too, and so does the last close of each open file. Neither O_NONBLOCK nor SIGKILL ends the wait. Polling is safe.

The pipe server makes these calls, in one thread for each busy pipe. It is a separate process because a process with a
thread blocked like this cannot exit. Each pipe has a *channel*: a socket that carries one request at a time, and its
response. The server keeps the pipe open until the channel is closed, so the server does the last close even if the
client crashes.
"""

from __future__ import annotations

# Not `threading`, which would be copied into every container's init process along with its fork handlers.
import _thread
import errno
import fcntl
import functools
import marshal
import os
import select
import socket
import stat
import sys
import termios
import time

from orch_kernel import KernelError, fdstore, process
from orch_kernel.interpreter import python_module

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

#: The maximum amount of data in a request or a response.
CHUNK_BYTES = 65536
#: How long to wait for the last output of a process that has exited. The timeout is needed because another process may
#: hold the pipe's lock forever.
LAST_OUTPUT_S = 5.0
_MESSAGE_BYTES = CHUNK_BYTES + 256
_IDLE_S = 0.2  # A pipe's thread ends after this long without a request.
_ONCE = select.EPOLLIN | select.EPOLLONESHOT
#: Empty scratch pipes for tee(2) to copy into. All streams share them, so a scratch pipe that may still hold data must
#: be closed instead of reused.
_scratch: list[tuple[int, int]] = []


def unread_bytes(pipe: int) -> int:
    """Returns the number of unread bytes in a pipe."""
    return int.from_bytes(fcntl.ioctl(pipe, termios.FIONREAD, bytes(4)), sys.byteorder)


@functools.cache
def _null() -> int:
    return os.open(os.devnull, os.O_WRONLY)


def peek(pipe: int, consumed: int = 0) -> tuple[bytes, int]:
    """Discards the first `consumed` bytes of a pipe, and then copies the next chunk without removing it.

    Returns the copy and the total number of unread bytes in the pipe.
    """
    try:
        # Discard with splice(2), because in packet mode (O_DIRECT), read(2) would also discard the rest of the last
        # packet.
        while consumed:
            count = os.splice(pipe, _null(), consumed, flags=os.SPLICE_F_NONBLOCK)
            if not count:
                break
            consumed -= count
    except BlockingIOError:
        pass  # The container can read its own output, so the bytes may be gone already.
    unread = unread_bytes(pipe)
    if not unread:
        return b"", 0
    try:
        reader, writer = _scratch.pop()
    except IndexError:
        reader, writer = os.pipe2(os.O_CLOEXEC | os.O_NONBLOCK)
    data = b""
    is_empty = False
    try:
        copied = process.tee(pipe, writer, CHUNK_BYTES)
        while len(data) < copied:  # In packet mode, each read returns only one packet.
            data += os.read(reader, CHUNK_BYTES)
        is_empty = True
    except KernelError as error:
        raise OSError(error.number, str(error)) from error
    finally:
        if _scratch or not is_empty:  # only one spare pipe is kept
            os.close(reader)
            os.close(writer)
        else:
            _scratch.append((reader, writer))
    return data, unread


_CALLS: dict[str, Callable[[int, Any], Any]] = {"read": os.read, "write": os.write, "peek": peek}


def request(channel: socket.socket, call: Callable[[int, Any], object], argument: int | bytes) -> None:
    """Asks the pipe server to run `call(pipe, argument)` on the pipe that belongs to `channel`.

    `call` is `os.read`, `os.write` or `peek`. Use `response` to get the result.
    """
    channel.send(marshal.dumps((call.__name__, argument)))


def response(channel: socket.socket) -> Any:
    """Receives the pipe server's result for the last `request` on a channel. Call this once the channel is readable.

    Raises:
        OSError: The call failed. A ConnectionResetError means that the server has died.
    """
    message = channel.recv(_MESSAGE_BYTES)
    if not message:
        raise ConnectionResetError(errno.ECONNRESET, "the pipe server has exited")
    number, result = marshal.loads(message)  # noqa: S302 -- from our own socket pair
    if number:
        raise OSError(number, os.strerror(number))
    return result


class PipeServer:
    """A client's handle on its pipe server, the helper process that does blocking I/O on containers' pipes.

    Threads may share the handle.

    Args:
        control: The socket to a running server. If it is None or the server has died, a new server is started when the
            next pipe is registered.
    """

    def __init__(self, control: socket.socket | None = None) -> None:
        self._control = control
        #: The ID of the server process that this handle has started, or 0.
        self._pid = 0
        self._lock = _thread.allocate_lock()
        #: The socket for requests about each pipe that the server holds, by the pipe's descriptor in this process.
        self.channels: dict[int, socket.socket] = {}

    def register(self, *descriptors: int) -> None:
        """Registers pipes with the pipe server, which gets a duplicate of each. Other descriptors are skipped.

        A registered pipe has an entry in `channels`, and must be closed with `close`.
        """
        for fd in descriptors:
            if fd < 0 or fd in self.channels or not stat.S_ISFIFO(os.fstat(fd).st_mode):
                continue
            ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
            with theirs, self._lock:
                self._send([theirs.fileno(), fd])
            self.channels[fd] = ours

    def _send(self, descriptors: list[int]) -> None:
        if self._control is not None:
            try:
                fdstore.send(self._control, {}, descriptors)
            except ConnectionError:
                self._control.close()
                self._control = None
        if self._control is None:
            self._control, self._pid = _spawn()
            fdstore.send(self._control, {}, descriptors)

    def close(self, *descriptors: int) -> None:
        """Closes file descriptors of any kind without blocking.

        The last close of a pipe can block on the pipe's lock, so it is left to the pipe server, which holds a
        duplicate.
        """
        for fd in descriptors:
            try:
                self.register(fd)
            except OSError:
                # This process is out of descriptors. Close this one anyway, because leaking it would make that
                # permanent.
                pass
            channel = self.channels.pop(fd, None)
            os.close(fd)
            if channel is not None:
                channel.close()

    def disconnect(self) -> int:
        """Disconnects from the server that this handle has started, and returns its process ID, or 0 if there is none.

        The server exits once all registered pipes are closed. The next `register` starts a new server.
        """
        with self._lock:
            if self._control is None or not self._pid:
                return 0
            self._control.close()
            self._control = None
            return self._pid

    def drop_stored(self, store: fdstore.FdStore, name: str, descriptors: list[int]) -> None:
        """Tells the keeper to close the descriptors stored under `name`, which this process still has open too.

        The last close of a pipe can block, so it must be done by the pipe server and not by the keeper. The keeper is
        therefore given the pipes' channels until it has closed the pipes, which makes the server keep its duplicates
        open.
        """
        channels = [self.channels[fd].fileno() for fd in descriptors if fd in self.channels]
        if channels:
            store.put("channels", channels)
        store.drop(name)
        store.drop("channels")


def _spawn() -> tuple[socket.socket, int]:
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    command = python_module(__name__)
    with theirs:
        pid = os.posix_spawn(command[0], command, os.environ, file_actions=[(os.POSIX_SPAWN_DUP2, theirs.fileno(), 0)])
    return ours, pid


def serve(control_fd: int) -> None:
    """Runs the pipe server in this process, until its client has disconnected and all pipes are closed."""
    os.dup2(control_fd, 0)
    null = os.open(os.devnull, os.O_WRONLY)
    os.dup2(null, 1)
    os.dup2(null, 2)
    process.close_range(3)
    control = socket.socket(fileno=0)
    poller = select.epoll()
    poller.register(control, select.EPOLLIN)
    held: dict[int, tuple[socket.socket, int]] = {}

    def work(channel: socket.socket, pipe: int) -> None:
        try:
            while True:
                _answer(channel, pipe)
        except TimeoutError:  # The pipe is idle. Its next request starts a new thread.
            poller.modify(channel, _ONCE)
        except OSError, EOFError:  # The client has closed the channel.
            os.close(pipe)
            poller.unregister(channel)
            del held[channel.fileno()]
            channel.close()

    has_client = True
    while has_client or held:
        for fd, _ in poller.poll(-1 if has_client else _IDLE_S / 10):
            if fd != control.fileno():
                try:
                    _thread.start_new_thread(work, held[fd])
                except RuntimeError:  # The node is out of threads for now.
                    time.sleep(_IDLE_S)
                    poller.modify(fd, _ONCE)
                continue
            message, descriptors = fdstore.receive(control)
            if message is None:
                has_client = False
                poller.unregister(control)
            elif len(descriptors) == 2:
                channel = socket.socket(fileno=descriptors[0])
                channel.settimeout(_IDLE_S)
                held[channel.fileno()] = (channel, descriptors[1])
                poller.register(channel, _ONCE)
            # The server had no free descriptor for the pipe. The client sees end of file on the channel.
            elif descriptors:
                os.close(descriptors[0])


def _answer(channel: socket.socket, pipe: int) -> None:
    name, argument = marshal.loads(channel.recv(_MESSAGE_BYTES))  # noqa: S302 -- from our own socket pair
    result: tuple[int | None, Any]
    try:
        result = (0, _CALLS[name](pipe, argument))
    except OSError as error:
        result = (error.errno, None)
    channel.send(marshal.dumps(result))


if __name__ == "__main__":
    serve(0)
