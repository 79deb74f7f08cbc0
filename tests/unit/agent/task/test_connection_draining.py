"""Draining a task before its stop signal."""

import asyncio
import os
import signal
import socket
from ipaddress import ip_address, ip_network
from pathlib import Path

import pytest
from google.protobuf import text_format

from orch_agent.task import connection_draining
from orch_agent.task.connection_draining import ConnectionDrain
from orch_agent.task.sockets import has_clients
from orch_model.services.stop_delay import has_polling_proxy, longest_stop_delay_ms
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from support.agent.scripted import make_harness, play


@pytest.fixture(autouse=True)
def long_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the limit for draining longer than any test."""
    monkeypatch.setattr(defaults, "STOP_DELAY_MS", 3_600_000)


@pytest.mark.parametrize("at_once", [False, True])
def test_task_is_signalled_once_drained(tmp_path: Path, at_once: bool) -> None:  # noqa: FBT001
    """The signal waits for the leader's confirmation, but not for the rest of the stop delay."""

    async def scenario() -> None:
        harness = make_harness(tmp_path)
        harness.controller.task.networks.add(network_id="n")
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.set_desired_state(types.TASK_STATE_SHUTDOWN)
        for _ in range(50):
            await asyncio.sleep(0)
        assert harness.runtime.signals == []
        harness.controller.drain.mark_drained(at_once=at_once)
        await running_task
        assert harness.runtime.signals == [signal.SIGTERM]

    play(scenario)


def test_task_is_signalled_after_its_delay_without_a_leader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A missing leader does not keep a task running."""
    monkeypatch.setattr(defaults, "STOP_DELAY_MS", 10)

    async def scenario() -> None:
        harness = make_harness(tmp_path)
        harness.controller.task.networks.add(network_id="n")
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.set_desired_state(types.TASK_STATE_SHUTDOWN)
        await running_task
        assert harness.runtime.signals == [signal.SIGTERM]

    play(scenario)


@pytest.mark.parametrize("at_once", [False, True])
@pytest.mark.parametrize("networks", [0, 1])
@pytest.mark.parametrize("fields", ["awaits_proxy: true", "spec {container {stop_delay_ms: 3600000}}"])
def test_a_fixed_delay_is_never_cut_short(tmp_path: Path, fields: str, networks: int, at_once: bool) -> None:  # noqa: FBT001
    """A task that is drained and has no clients still gets no signal. Only its own exit ends the delay."""

    async def scenario() -> None:
        harness = make_harness(tmp_path)
        text_format.Merge(fields + ' networks {network_id: "n"}' * networks, harness.controller.task)
        running_task = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.set_desired_state(types.TASK_STATE_SHUTDOWN)
        harness.controller.drain.mark_drained(at_once=at_once)
        await asyncio.wait({running_task}, timeout=0.05)
        harness.controller.container_vanished()
        await running_task
        assert harness.runtime.signals == []

    play(scenario)


@pytest.mark.parametrize(
    ("labels", "expected"),
    [
        ({}, False),
        ({"team": "traefik.fans"}, False),
        ({"traefik.enable": "true"}, True),
        ({"traefik.tcp.services.db.loadbalancer.server.port": "5432"}, True),
        ({"traefik.enable": "false", "traefik.http.routers.web.rule": "Path(`/`)"}, False),
        ({"traefik.enable": "true", "traefik.swarm.LBSwarm": "True"}, False),
        ({"traefik.enable": "true", "traefik.docker.lbswarm": "false"}, True),
    ],
)
def test_labels_say_whether_a_proxy_polls(labels: dict[str, str], expected: bool) -> None:  # noqa: FBT001
    """Only a service whose task addresses Traefik uses has to wait for it."""
    assert has_polling_proxy(labels) == expected


def test_only_incoming_connections_count_as_clients() -> None:
    """An accepted connection delays the stop until it closes. An outgoing connection does not."""

    async def scenario() -> None:
        server = socket.create_server(("127.0.0.1", 0))
        with server, socket.create_connection(server.getsockname()) as client:
            assert has_clients(os.getpid())
            drain = ConnectionDrain()
            drain.mark_drained(at_once=False)
            waiting = asyncio.create_task(drain.wait(Task(), os.getpid()))
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(asyncio.shield(waiting), 0.2)
            drain.mark_drained(at_once=True)
            await waiting
            accepted, _ = server.accept()
            client.shutdown(socket.SHUT_RDWR)
            accepted.close()

    play(scenario)
    assert not has_clients(1 << 30), "an exited process has no clients"


@pytest.mark.parametrize(
    ("listen", "connect", "subnet"),
    [("127.0.0.1", "127.0.0.1", "127.0.0.0/8"), ("::", "127.0.0.1", "127.0.0.0/8"), ("::1", "::1", "::1")],
)
def test_clients_are_told_apart_by_address(listen: str, connect: str, subnet: str) -> None:
    """Clients in a subnet can be ignored, in both families and on a socket for both."""
    family = socket.AF_INET6 if ":" in listen else socket.AF_INET
    server = socket.create_server((listen, 0), family=family, dualstack_ipv6=listen == "::")
    with server, socket.create_connection((connect, server.getsockname()[1])):
        assert has_clients(os.getpid(), [ip_network("10.0.0.0/8"), ip_network("fd00::/8")])
        assert not has_clients(os.getpid(), [ip_network(subnet), ip_network("0.0.0.0/0"), ip_network("::1")])


@pytest.mark.parametrize("is_confirmed", [False, True])
def test_requests_to_routes_outlast_the_usual_delay(monkeypatch: pytest.MonkeyPatch, is_confirmed: bool) -> None:  # noqa: FBT001
    """The proxy's connection keeps a routed task running. A neighbour's idle one, or a lost confirmation, does not."""
    monkeypatch.setattr(defaults, "STOP_DELAY_MS", 10)
    clients = [ip_address("10.0.1.9"), ip_address("169.254.64.1")]
    monkeypatch.setattr(
        connection_draining,
        "has_clients",
        lambda _pid, ignored: any(all(client not in subnet for subnet in ignored) for client in clients),
    )

    async def scenario() -> None:
        task, drain = Task(), ConnectionDrain()
        task.networks.add(addresses=["10.0.1.5/24"])
        if is_confirmed:
            drain.mark_drained(at_once=False)
        await drain.wait(task, 1)
        task.finishes_requests = True
        assert longest_stop_delay_ms(task) == defaults.ROUTE_STOP_DELAY_MS
        waiting = asyncio.create_task(drain.wait(task, 1))
        assert not (await asyncio.wait({waiting}, timeout=0.1))[0]
        clients.pop()
        await waiting

    play(scenario)
