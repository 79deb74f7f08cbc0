"""What the tests of rolling upgrades deploy, and how they notice an interruption."""

import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from threading import Event

from orch_proto.objects_pb2 import Node
from orch_proto.types_pb2 import OBJECT_KIND_NODE
from orch_proto.version import VERSION
from support.cluster import ledger
from support.cluster.playground_driver import (
    Playground,
    wait_for,
)
from support.process_state import in_network_namespace

STACK = """
services:
  web:
    image: test:1
    command:
      - sh
      - -c
      - echo before; echo hello > /index.html; trap 'exit 23' USR1; nc -ll -p 7 -e cat & httpd -f -h / & wait
    ports: ["8080:80", "8007:7"]
    volumes: [/cache]
    stop_signal: KILL
    x-orch:
      stop_delay: 0s
      routes: [{host: app.internal, port: 80}]
    deploy: {mode: global, restart_policy: {delay: 0s}}
  proxied:
    image: test:1
    command: [httpd, -f]
    ports: ["8081:80"]
    stop_signal: KILL
    x-orch: {stop_delay: 0s, proxy_protocol: v1}
  db:
    image: test:1
    stop_signal: KILL
    volumes: ["data:/data"]
    deploy: {restart_policy: {delay: 0s}, placement: {constraints: [node.role == worker]}}
volumes:
  data:
"""


@contextmanager
def repeating(request: Callable[[], bool]) -> Iterator[None]:
    """Repeats a request in a thread during the body, and fails if it ever returns False or raises an exception."""
    done = Event()

    def repeat() -> None:
        while not done.wait(0.1):
            assert request()

    with ThreadPoolExecutor(1) as pool:
        requests = pool.submit(repeat)
        try:
            yield
        finally:
            done.set()
        requests.result()


@contextmanager
def uninterrupted_writes(playground: Playground, ledger_node: int) -> Iterator[None]:
    """Writes to the leased volume during the body, and fails if a write is not acknowledged."""
    write = partial(ledger.add_row, playground, ledger_node, "during")
    wait_for(write, "the first write")
    with repeating(write):
        yield


@contextmanager
def held_connections(playground: Playground) -> Iterator[None]:
    """Holds a connection to the published port and one to the VIP on every node, and fails if the body breaks one."""

    def check_echoes() -> None:
        for connection in held:
            connection.sendall(b"?")
            assert connection.recv(1) == b"?"

    vip = playground.services()["app_web"].endpoint.virtual_ips[0].address.partition("/")[0]
    with ExitStack() as stack:
        held = [
            stack.enter_context(socket.create_connection((str(node.address), 8007), 10)) for node in playground.nodes
        ]
        for task in playground.running("app_web"):
            namespace = f"/proc/{task.status.container.pid}/ns/net"
            held.append(stack.enter_context(in_network_namespace(namespace, socket.create_connection, (vip, 7), 10)))
        check_echoes()
        yield
        check_echoes()


def nodes(playground: Playground) -> dict[int, Node]:
    found = (item.node for item in playground.objects(OBJECT_KIND_NODE))
    return {playground.node_layout(node.description.hostname).number: node for node in found}


def upgraded(playground: Playground) -> set[int]:
    return {number for number, node in nodes(playground).items() if node.description.engine.version == VERSION}
