"""A client for the test server in talker.c."""

import socket
from functools import partial
from pathlib import Path

from orch_proto.objects_pb2 import Task
from support.cluster.playground_driver import Playground, wait_for
from support.network.netlab import family_of
from support.process_state import in_network_namespace


def talk(address: str, port: int, kind: int = socket.SOCK_STREAM, *, path: Path | None = None) -> tuple[str, str]:
    """Returns the server's name and the client address that it saw. ``path`` selects a network namespace."""
    create = partial(socket.socket, family_of(address), kind)
    client = in_network_namespace(path, create) if path is not None else create()
    with client:
        client.settimeout(5)
        client.connect((address, port))
        client.send(b"?\n")
        server, seen, _ = client.recv(1000).decode().split()
    return server, seen


def tasks_by_node(playground: Playground, service: str, count: int) -> dict[int, tuple[Task, Path]]:
    """Returns a service's task and its network namespace by node number. Expects at most one task per node."""
    by_id = {task.id: task for task in playground.wait_running(service, count)}

    def find() -> dict[int, tuple[Task, Path]]:
        return {
            node.number: (task, path)
            for node in playground.nodes
            for identifier, task in by_id.items()
            for path in playground.node_layout(node.number).run_dir.glob(f"**/netns/task-{identifier}")
        }

    return wait_for(lambda: found if len(found := find()) == count else None, f"{count} nodes with a task of {service}")


def first_answer(address: str, port: int, *, path: Path | None = None) -> tuple[str, str]:
    """Repeats `talk` while connections are refused. A task without a health check runs before its server listens."""

    def attempt() -> tuple[str, str] | None:
        try:
            return talk(address, port, path=path)
        except ConnectionRefusedError:
            return None

    return wait_for(attempt, f"a response from {address} on port {port}")
