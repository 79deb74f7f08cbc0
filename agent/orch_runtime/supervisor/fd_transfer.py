"""Transfers containers' file descriptors to the next supervisor when the keeper dies.

A supervisor stops serving when its keeper dies, so that it does not compete with its successor. It cannot simply exit,
however. A terminal is hung up when its master closes, and the exit status of a container that another process reaps is
only available through a pidfd opened earlier.

The old supervisor therefore waits on ROOT/handover.sock. Like the keeper, it sends {"name":N} with descriptors for each
entry and then {"end":true}. The successor responds with "taken".
"""

from __future__ import annotations

import os
import select
import socket

from orch_kernel import fdstore
from orch_kernel.packets.server import listen_at
from orch_runtime import names
from orch_runtime.child.steps import close_all_except
from orch_runtime.supervisor.failures import log_failure
from orch_runtime.supervisor.freezes import thaw_all

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import NoReturn

    from orch_runtime.supervisor.core import Supervisor

#: The name of the socket. It must not change, because the previous release's supervisor may be waiting under it.
_SOCKET_NAME = "handover.sock"
_TAKEN = b"taken"
_RESPONSE_TIMEOUT_S = 10.0
#: How long to wait for a successor once all containers have exited.
_RETENTION_S = 600.0


def transfer_fds_and_exit(supervisor: Supervisor) -> NoReturn:
    """Passes the containers' file descriptors to the next supervisor after the keeper has died, and then exits.

    It thaws any frozen containers first, and blocks until a new supervisor connects. It gives up waiting once all
    containers have exited.
    """
    try:
        thaw_all(supervisor)
        held = dict(_held(supervisor))
        if held:
            _hold(f"{supervisor.root}/{_SOCKET_NAME}", held)
    except Exception as error:
        log_failure("fd_transfer.send_failed", error, effect="terminals and exit codes may be lost")
    os._exit(0)


def _held(supervisor: Supervisor) -> Iterator[tuple[str, list[int]]]:
    for container in supervisor.alive():
        if container.pidfd >= 0:
            yield names.PIDFD_PREFIX + container.id, [container.pidfd]
        if container.input_fd >= 0:
            yield names.INPUT_PREFIX + container.id, [container.input_fd]
        if container.log is not None and len(container.log.descriptors) == len(container.pipes):
            yield names.LOG_PREFIX + container.id, container.log.descriptors
        if container.status == names.STATUS_CREATED and container.child is not None:
            yield names.CONTROL_PREFIX + container.id, [container.child.channel.fileno()]


def _hold(path: str, held: dict[str, list[int]]) -> None:
    listener = listen_at(path)
    # Close everything else, so that clients and children see end of file instead of waiting.
    close_all_except(listener.fileno(), *(fd for descriptors in held.values() for fd in descriptors))
    exit_poller = select.poll()
    pidfds = [descriptors[0] for name, descriptors in held.items() if name.startswith(names.PIDFD_PREFIX)]
    for pidfd in pidfds:
        exit_poller.register(pidfd, select.POLLIN)
    listener.settimeout(_RETENTION_S)
    while True:
        try:
            successor, _ = listener.accept()
        except TimeoutError:
            if len(exit_poller.poll(0)) == len(pidfds):  # all containers have exited
                return
            continue
        with successor:
            successor.settimeout(_RESPONSE_TIMEOUT_S)
            try:
                for name, descriptors in held.items():
                    fdstore.send(successor, {"name": name}, descriptors)
                fdstore.send(successor, {"end": True})
                if successor.recv(len(_TAKEN)) == _TAKEN:
                    return
            except OSError:
                continue  # the successor died during the transfer; wait for the next one


def receive_fds(root: str, store: fdstore.FdStore) -> None:
    """Receives containers' descriptors from a previous supervisor whose keeper died, and stores them in the new keeper.

    Does nothing if no such supervisor is waiting.
    """
    path = f"{root}/{_SOCKET_NAME}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as connection:
        connection.settimeout(_RESPONSE_TIMEOUT_S)
        try:
            connection.connect(path)
        except OSError:
            return  # the usual case: no transfer is pending
        try:
            while True:
                message, descriptors = fdstore.receive(connection)
                if message is None or message.get("end"):
                    break
                name = str(message["name"])
                store.restored[name] = descriptors
                store.put(name, descriptors)
            os.unlink(path)
            connection.send(_TAKEN)
        except OSError as error:
            log_failure("fd_transfer.receive_failed", error, effect="terminals and exit codes may be lost")
