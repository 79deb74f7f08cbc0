"""Attaches clients to a container's output and input.

A client sends the write ends of two pipes and receives a descriptor for the container's input. The keeper also holds
the pipes, so an attachment survives a supervisor restart. It lasts until the container exits or the client closes the
read ends.
"""

from __future__ import annotations

import os
import socket

from orch_runtime import names
from orch_runtime.errors import InvalidConfig, SupervisorRefused, WrongState
from orch_runtime.supervisor.log_writer import AttachedClient

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.supervisor.container import Container
    from orch_runtime.supervisor.core import Supervisor

MAX_ATTACHED_CLIENTS = 64
_PREFIX = "attach:"
_LOSSLESS_SUFFIX = "-lossless"


def _add_client(supervisor: Supervisor, container: Container, name: str, descriptors: list[int]) -> None:
    log = container.log
    assert log is not None

    def on_close(client: AttachedClient) -> None:
        log.clients.remove(client)
        supervisor.store.drop(name)

    log.clients.append(AttachedClient(supervisor.loop, descriptors, on_close, lossless=name.endswith(_LOSSLESS_SUFFIX)))


def attach(
    supervisor: Supervisor, container: Container, descriptors: list[int], *, lossless: bool
) -> dict[str, object]:
    """Attaches a client to a container's output and input, as for `docker attach`.

    `descriptors` are a Unix socket and the write ends of the client's stdout and stderr pipes. The container's input
    descriptor, if it has one, is sent to the client over the socket. With `lossless`, a slow client slows the container
    down instead of missing output.

    Returns:
        The response, which says whether the container has `stdin` and a `terminal`.

    Raises:
        InvalidConfig: The number of descriptors is wrong.
        WrongState: The container has exited or its output is not captured.
        SupervisorRefused: Too many clients are attached.
    """
    if len(descriptors) != 3:
        raise InvalidConfig("descriptors", "must be a Unix socket and the write ends of two pipes")
    if container.status == names.STATUS_EXITED:
        raise WrongState(f"container {container.id} has exited")
    if container.log is None:
        raise WrongState(f"cannot attach to container {container.id}: its output is discarded (no logging)")
    if len(container.log.clients) >= MAX_ATTACHED_CLIENTS:
        raise SupervisorRefused(
            f"container {container.id} already has {MAX_ATTACHED_CLIENTS} attached clients; detach one"
        )
    name = f"{_PREFIX}{container.id}:{os.urandom(6).hex()}{_LOSSLESS_SUFFIX if lossless else ''}"
    supervisor.store.put(name, descriptors[1:])
    _add_client(supervisor, container, name, [os.dup(fd) for fd in descriptors[1:]])
    if container.input_fd >= 0:
        connection = socket.socket(fileno=os.dup(descriptors[0]))
        with connection:
            socket.send_fds(connection, [b"input"], [container.input_fd])
    return {"stdin": container.has_stdin, "terminal": container.has_terminal}


def close_input(supervisor: Supervisor, container: Container) -> None:
    """Closes the supervisor's and the keeper's write ends of a container's stdin pipe.

    The container's process then reads end of file once no attached client holds the pipe. A terminal stays open.
    """
    if container.input_fd < 0 or container.has_terminal:
        return
    supervisor.release_input(container)
    container.input_pipe = 0
    container.save()


def restore(supervisor: Supervisor) -> None:
    """Reconnects attached clients to their containers' output after a restart of the supervisor.

    The keeper has kept the clients' pipes open in the meantime.
    """
    for name in [entry for entry in supervisor.store.restored if entry.startswith(_PREFIX)]:
        container_id, _, _ = name.removeprefix(_PREFIX).rpartition(":")
        container = supervisor.containers.get(container_id)
        if container is None or container.log is None:
            continue
        if container.status != names.STATUS_EXITED:
            _add_client(supervisor, container, name, supervisor.store.restored.pop(name))
