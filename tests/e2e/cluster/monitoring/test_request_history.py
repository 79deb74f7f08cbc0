"""Ingress nodes keep the requests of a service, wherever and whether its tasks run."""

import asyncio
import os
import signal
import subprocess

import pytest

import orch
from support.cluster.playground_driver import Playground, wait_for

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

STACK = """\
services:
  nap:
    image: test:1
    command: [httpd, -f, -p, "80"]
    stop_signal: KILL
    deploy: &deploy {update_config: {monitor: 1ms}, placement: {constraints: [node.role == manager]}}
    x-orch: {routes: [{host: nap.internal, port: 80}], idle_after: 10s}
  pod:
    image: test:1
    stop_signal: KILL
    deploy: *deploy
    x-orch: {routes: [{host: pod.internal, port: 80}]}
  sidecar:
    image: test:1
    command: [httpd, -f, -p, "80"]
    stop_signal: KILL
    network_mode: service:pod
"""


def counted(playground: Playground, name: str) -> tuple[float, float]:
    """Returns a service's requests, and its responses that have a time."""
    service_id = playground.services()[f"counted_{name}"].id

    async def read() -> orch.RequestCounts:
        async with orch.connect(f"unix://{playground.node.manager_socket}") as client:
            return await client.routes.history(service_id, wait_ms=2000)

    found = asyncio.run(read())
    return sum(found.requests), sum(sum(counts) for counts in found.responses.values())


def test_the_history_has_the_requests_of_all_nodes(trio: Playground) -> None:
    """It outlasts a service's tasks and a restart of orchd. A node that is down takes only its own share along."""
    trio.deploy("counted", STACK)
    try:
        for node in trio.nodes:
            urls = ["https://nap.internal", "https://pod.internal"] * node.number
            curl = ["curl", "-sk", "--noproxy", "*", "--retry", "5", "--retry-all-errors"]
            subprocess.run([*curl, "--connect-to", f"::{node.address}:", *urls], capture_output=True, check=True)
        wait_for(lambda: trio.services()["counted_nap"].idle_since_unix_ms, "the service to be idle", 90)
        wait_for(lambda: counted(trio, "nap") == counted(trio, "pod") == (6, 6), "all requests")
        pid = trio.process("orchd", 2).pid
        os.kill(pid, signal.SIGTERM)
        wait_for(lambda: all(each.pid != pid for each in trio.processes(2)), "orchd to stop")
        trio.restart_daemon(2)
        trio.power_off(3)
        try:
            wait_for(lambda: counted(trio, "nap") == (3, 3), "the requests of two nodes")
        finally:
            trio.recover()
    finally:
        trio.orch("stack", "rm", "counted")
