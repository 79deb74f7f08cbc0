"""A service that syncs rows to a volume with `failover`, and clients that write to it on every node."""

import http.client
import itertools
import tarfile
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass

from orch_proto import control_pb2
from orch_proto.node_pb2 import LocalVolume
from support.cluster.playground_driver import Playground, wait_for
from support.cluster.standbys import wait_for_standby

VOLUME = "ledger_data"
#: A lease that tests can wait for.
SHORT_LEASE = {"LEASE_MS": 8000, "LEASE_MARGIN_MS": 2000}
_PORT = 8061
#: The port is in host mode, so an answer comes from the task on the node that was asked.
#: The health check needs the network, so it fails while the task is fenced.
STACK = f"""
services:
  db:
    image: test:1
    command:
      - sh
      - -c
      - |
        mkdir -p /www/cgi-bin
        printf '%s\\n' '#!/bin/sh' 'echo $$QUERY_STRING >>/data/rows && sync /data/rows && echo Content-Type: text/plain && echo && echo ok' >/www/cgi-bin/add
        chmod +x /www/cgi-bin/add
        exec httpd -f -h /www
    stop_signal: KILL
    healthcheck: {{test: [CMD-SHELL, "! ping -c1 -W1 $$(ip route | awk '/default/ {{print $$3}}') 2>&1 | grep permitted"], interval: 1s}}
    ports: [{{target: 80, published: {_PORT}, mode: host}}]
    volumes: [data:/data]
volumes:
  data:
    x-orch: {{standby: PERIOD, failover: {{max_loss: 5m}}}}
"""  # noqa: E501


@dataclass(frozen=True)
class Ack:
    row: str
    node: int
    #: When the client got it, on the monotonic clock.
    at_s: float


def add_row(playground: Playground, node: int, row: str) -> bool:
    """Returns whether the task on a node has acknowledged a row."""
    address = str(playground.node_layout(node).address)
    try:
        with closing(http.client.HTTPConnection(address, _PORT, timeout=2)) as connection:
            connection.request("GET", f"/cgi-bin/add?{row}")
            return connection.getresponse().read().strip() == b"ok"
    except OSError, http.client.HTTPException:
        return False


@contextmanager
def writing(playground: Playground, prefix: str) -> Iterator[list[Ack]]:
    """Runs a client for each node during the block, and yields the growing list of acknowledgements."""
    acks: list[Ack] = []
    stop = threading.Event()

    def write(node: int) -> None:
        for number in itertools.count():
            if add_row(playground, node, row := f"{prefix}-{node}-{number}"):
                acks.append(Ack(row, node, time.monotonic()))
            if stop.wait(0.1):
                return

    threads = [threading.Thread(target=write, args=(node.number,)) for node in playground.nodes]
    for thread in threads:
        thread.start()
    try:
        yield acks
    finally:
        stop.set()
        for thread in threads:
            thread.join()


def listed_copies(playground: Playground) -> list[LocalVolume]:
    request = control_pb2.CallNodesRequest(call={"volume_list": {"name": VOLUME}})
    responses = playground._call_any(lambda stub: stub.CallNodes(request, timeout=20)).answers
    return [copy for response in responses for copy in response.result.volume_list.volumes]


def wait_for_lease(playground: Playground, limit_s: float = 90) -> int:
    """Waits until the volume would fail over automatically, and returns the number of its node."""
    wait_for_standby(playground, VOLUME, limit_s)
    (copy,) = wait_for(lambda: [each for each in listed_copies(playground) if each.is_leased], "a lease", limit_s)
    return playground.node_layout(copy.node_hostname).number


def rows_on(playground: Playground, node: int) -> set[str]:
    """Returns the rows in a node's copy."""
    archive = playground.folder / "rows.tar"
    archive.unlink(missing_ok=True)
    playground.orch("volume", "export", "--from", playground.node_layout(node).hostname, VOLUME, str(archive))
    with tarfile.open(archive) as tar:
        rows = tar.extractfile(next(member for member in tar if member.name.endswith("rows")))
        assert rows is not None
        return set(rows.read().decode().split())
