"""Those who are attached to a container: they get its output as it comes, and write to its input by themselves.

Whoever attaches brings the writing ends of two pipes. The keeper holds them too, so that attachments outlive the
supervisor; they end when the container does, or when nobody reads them any more.
"""

from __future__ import annotations

import os
import socket

from orch_runtime import names
from orch_runtime.errors import InvalidConfig, SupervisorRefused, WrongState

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_kernel.loop import Loop
    from orch_runtime.supervisor.container import Container
    from orch_runtime.supervisor.engine import Supervisor

MAX_LISTENERS = 64
_PREFIX = "attach:"


class AttachedClient:
    """One who is attached. What it does not read in time is left out, and told: a program never waits for it."""

    def __init__(self, loop: Loop, descriptors: list[int], on_gone: Callable[[AttachedClient], None]) -> None:
        self._loop = loop
        self._descriptors = dict(zip(("stdout", "stderr"), descriptors, strict=False))
        self._on_gone = on_gone
        self._left_out = 0
        for fd in descriptors:
            os.set_blocking(fd, False)
            # No event but the one that cannot be masked: its reader is gone.
            loop.watch(fd, lambda _events: self.close(), 0)

    def give(self, stream: str, data: bytes) -> None:
        """Pass on what a container has written."""
        fd = self._descriptors.get(stream, -1)
        if fd < 0:
            return
        try:
            if self._left_out:
                os.write(fd, f"\r\n[orch: {self._left_out} bytes left out: they were not read in time]\r\n".encode())
                self._left_out = 0
            self._left_out = len(data) - os.write(fd, data)
        except BlockingIOError:
            self._left_out += len(data)
        except OSError:
            self.close()

    def close(self) -> None:
        """Let it go; it reads to the end what it was given."""
        descriptors, self._descriptors = self._descriptors, {}
        for fd in descriptors.values():
            self._loop.forget(fd)
            os.close(fd)
        if descriptors:
            self._on_gone(self)


def _listen(engine: Supervisor, container: Container, name: str, descriptors: list[int]) -> None:
    log = container.log
    assert log is not None

    def gone(listener: AttachedClient) -> None:
        log.listeners.remove(listener)
        engine.store.drop(name)

    log.listeners.append(AttachedClient(engine.loop, descriptors, gone))


def attach(engine: Supervisor, container: Container, descriptors: list[int]) -> dict[str, object]:
    """Attach a caller who sent [socket, stdout, stderr]; the container's input, if it has one, goes over the socket.

    Raises:
        InvalidConfig, WrongState, Refused: it cannot be attached.
    """
    if len(descriptors) != 3:
        raise InvalidConfig("descriptors", "must be a unix socket and the writing ends of two pipes")
    if container.status == names.STATUS_EXITED:
        raise WrongState(f"container {container.id} has exited")
    if container.log is None:
        raise WrongState(f"the output of container {container.id} goes nowhere (no logging): nothing can be attached")
    if len(container.log.listeners) >= MAX_LISTENERS:
        raise SupervisorRefused(f"{MAX_LISTENERS} are attached to container {container.id} already; let one leave")
    name = f"{_PREFIX}{container.id}:{os.urandom(6).hex()}"
    engine.store.put(name, descriptors[1:])
    _listen(engine, container, name, [os.dup(fd) for fd in descriptors[1:]])
    if container.input_fd >= 0:
        connection = socket.socket(fileno=os.dup(descriptors[0]))
        with connection:
            socket.send_fds(connection, [b"input"], [container.input_fd])
    return {"stdin": container.has_stdin, "terminal": container.has_terminal}


def restore(engine: Supervisor) -> None:
    """Take back those who were attached when the last supervisor died."""
    for name in [entry for entry in engine.store.restored if entry.startswith(_PREFIX)]:
        container = engine.containers.get(name.removeprefix(_PREFIX).rpartition(":")[0])
        if container is not None and container.log is not None and container.status != names.STATUS_EXITED:
            _listen(engine, container, name, engine.store.restored.pop(name))
