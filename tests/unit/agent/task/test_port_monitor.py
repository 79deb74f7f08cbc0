"""A task's status says on which TCP ports the task listens, and a task without a health check waits for them."""

import asyncio
import os
import socket
from collections.abc import Callable
from pathlib import Path

import pytest
from google.protobuf import text_format

from orch_agent.runtime import ContainerView
from orch_agent.task import port_monitor, sockets
from orch_agent.task.health import HealthPlan
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_support.clock import now_unix_ms
from support.agent.scripted import UNUSED_PID, ScriptedPreparer, ScriptedRuntime, TaskHarness, make_harness, play


@pytest.fixture(autouse=True)
def quick_scans(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the node look at a young task's ports every millisecond."""
    monkeypatch.setattr(defaults, "START_PROBE_MIN_MS", 1)


async def until(condition: Callable[[], object]) -> None:
    while not condition():  # noqa: ASYNC110 -- the controller has no event to wait for
        await asyncio.sleep(0.001)


async def scans(harness: TaskHarness, count: int = 3) -> None:
    """Waits until the node has looked at the task's ports a few more times."""
    goal = harness.preparer.port_scans + count
    await until(lambda: harness.preparer.port_scans >= goal)


@pytest.mark.parametrize("source", ["proc", pytest.param("sock_diag", marks=pytest.mark.needs("root"))])
def test_only_ports_that_others_can_reach_are_found(source: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The kernel's tables yield a port bound to all addresses, but no loopback port and no client's port.

    The slow tables in /proc are read only if the kernel refuses sock_diag.
    """
    if source == "proc":
        monkeypatch.setattr(socket, "IPPROTO_TCP", 253)  # No kernel has a sock_diag module for this protocol.
    else:
        monkeypatch.delattr(sockets, "_listening_ports_in")
    with (
        socket.create_server(("", 0)) as public,
        socket.create_server(("::", 0), family=socket.AF_INET6) as public6,
        socket.create_server(("::ffff:127.0.0.1", 0), family=socket.AF_INET6, dualstack_ipv6=True) as mapped,
        socket.create_server(("127.0.0.1", 0)) as private,
        socket.create_connection(("127.0.0.1", public.getsockname()[1])) as client,
    ):
        reachable = {each.getsockname()[1] for each in (public, public6)}
        others = {each.getsockname()[1] for each in (private, mapped, client)}
        assert sockets.listening_ports(os.getpid()) & (reachable | others) == reachable


def test_a_port_that_opens_later_is_reported_once(tmp_path: Path) -> None:
    """A new port causes one report. Ephemeral ports cause none, unless a route leads to them."""

    async def scenario() -> None:
        harness = make_harness(tmp_path)
        harness.controller.task.endpoint.spec.routes.add(port=50051)
        running = asyncio.create_task(harness.controller.run())
        await scans(harness)
        before = len(harness.reported)
        for ephemeral in (40000, 40001, 40002):
            harness.preparer.ports = {8080, 50051, ephemeral}
            await scans(harness)
        assert [list(status.listening_ports) for status in harness.reported[before:]] == [[8080, 50051]]
        harness.runtime.end(0)
        await running

    play(scenario)


def test_a_task_that_becomes_healthy_reports_its_ports_with_that(tmp_path: Path) -> None:
    """The leader knows the ports of a task with a health check as soon as the task is running."""

    async def scenario() -> None:
        preparer = ScriptedPreparer(health=HealthPlan(("check",), 0.001, 1, 3, 0, 0.001), ports={80})
        harness = make_harness(tmp_path, runtime=ScriptedRuntime(probes=[0]), preparer=preparer)
        running = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        assert harness.reported[harness.states.index("RUNNING")].listening_ports == [80]
        harness.runtime.end(0)
        await running

    play(scenario)


def test_the_ports_of_an_adopted_task_are_reported_at_once(tmp_path: Path) -> None:
    """A task that an earlier release started long ago does not wait minutes for its first scan."""

    async def scenario() -> None:
        harness = make_harness(
            tmp_path,
            preparer=ScriptedPreparer(ports={80}),
            recorded=types.TaskStatus(state=types.TASK_STATE_RUNNING),
            existing=ContainerView("t1", UNUSED_PID, now_unix_ms() - 86_400_000, None),
        )
        running = asyncio.create_task(harness.controller.run())
        await until(lambda: harness.reported and harness.reported[-1].listening_ports == [80])
        harness.runtime.end(0)
        await running

    play(scenario)


@pytest.mark.parametrize("fields", ['spec {container {namespaces {network: "host"}}}', "job_iteration: 1"])
def test_some_tasks_report_no_ports(tmp_path: Path, fields: str) -> None:
    """The ports on the host's network may be any process's, and a job takes no traffic."""

    async def scenario() -> None:
        preparer = ScriptedPreparer(health=HealthPlan(("check",), 0.001, 1, 3, 0, 0.001), ports={22})
        harness = make_harness(tmp_path / "tasks", runtime=ScriptedRuntime(probes=[0]), preparer=preparer)
        text_format.Merge(fields, harness.controller.task)
        running = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        harness.runtime.end(0)
        await running
        assert not preparer.port_scans

    play(scenario)


@pytest.mark.parametrize("is_adopted", [False, True])
def test_a_task_starts_until_it_listens(tmp_path: Path, *, is_adopted: bool) -> None:
    """Its status names the ports that are still closed. The wait continues after an agent restart."""

    async def scenario() -> None:
        harness = make_harness(
            tmp_path,
            preparer=ScriptedPreparer(ports={80}),
            recorded=types.TaskStatus(state=types.TASK_STATE_STARTING) if is_adopted else None,
            existing=ContainerView("t1", UNUSED_PID, now_unix_ms(), None) if is_adopted else None,
        )
        text_format.Merge("port_wait {ports: [80, 50051] timeout_ms: 3600000}", harness.controller.task)
        running = asyncio.create_task(harness.controller.run())
        await scans(harness)
        assert harness.states[-1] == "STARTING"
        assert harness.reported[-1].notice == "starting: waiting for it to listen on port 50051"
        harness.preparer.ports.add(50051)
        await harness.until(types.TASK_STATE_RUNNING)
        status = harness.reported[-1]
        assert (status.listening_ports, status.closed_ports, status.notice) == ([80, 50051], [], "")
        harness.runtime.end(0)
        await running

    play(scenario)


def test_a_task_is_ready_at_the_timeout_if_no_closed_port_is_required(tmp_path: Path) -> None:
    """The status says which port was still closed."""

    async def scenario() -> None:
        harness = make_harness(tmp_path, preparer=ScriptedPreparer(ports={80}))
        text_format.Merge("port_wait {ports: [80, 81] required_ports: 80 timeout_ms: 5}", harness.controller.task)
        running = asyncio.create_task(harness.controller.run())
        await harness.until(types.TASK_STATE_RUNNING)
        assert harness.reported[-1].closed_ports == [81]
        harness.runtime.end(0)
        await running

    play(scenario)


@pytest.mark.parametrize("is_turned_off", [False, True])
def test_an_overdue_task_keeps_starting(tmp_path: Path, *, is_turned_off: bool) -> None:
    """It becomes ready when it listens after all, or when the leader ends the wait."""

    async def scenario() -> None:
        harness = make_harness(tmp_path, preparer=ScriptedPreparer(ports={80}))
        text_format.Merge("port_wait {ports: [80, 81] required_ports: 81 timeout_ms: 0}", harness.controller.task)
        running = asyncio.create_task(harness.controller.run())
        await scans(harness)
        status = harness.reported[-1]
        assert (status.state, status.reason) == (types.TASK_STATE_STARTING, types.FAILURE_REASON_NOT_LISTENING)
        assert "port 81" in status.error
        if is_turned_off:
            harness.controller.task.ClearField("port_wait")
        else:
            harness.preparer.ports.add(81)
        await harness.until(types.TASK_STATE_RUNNING)
        status = harness.reported[-1]
        assert (status.closed_ports, status.error, status.reason, status.notice) == ([], "", 0, "")
        harness.runtime.end(0)
        await running

    play(scenario)


#: A task of an update that waits for a port that the stable revision served, or for one that only other services use.
UPDATES = [
    "endpoint {spec {routes {port: 80}}} port_wait {ports: 80 required_ports: 80 timeout_ms: 3600000}",
    "port_wait {ports: 80 timeout_ms: 3600000}",
]


def start_with_listener(tmp_path: Path, fields: str, listener: socket.socket) -> tuple[TaskHarness, asyncio.Task[None]]:
    """Starts a task whose port 80 is a real socket that nobody accepts from yet."""
    listener.setblocking(False)  # noqa: FBT003 -- the method takes no keyword
    harness = make_harness(tmp_path, preparer=ScriptedPreparer(ports={80}, listeners={80: listener}))
    text_format.Merge(fields, harness.controller.task)
    return harness, asyncio.create_task(harness.controller.run())


@pytest.mark.parametrize("fields", UPDATES)
@pytest.mark.parametrize("crashes_first", [False, True])
def test_a_new_revision_starts_until_it_accepts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fields: str, *, crashes_first: bool
) -> None:
    """A server like gunicorn listens before it loads the application, and closes the port if that fails."""
    monkeypatch.setattr(port_monitor, "_QUIET_ACCEPT_S", 0.001)

    async def scenario() -> None:
        with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
            harness, running = start_with_listener(tmp_path, fields, first)
            await until(lambda: "RUNNING" in harness.states or any("accept" in s.notice for s in harness.reported))
            if crashes_first:
                harness.preparer.ports.clear()
                first.close()
                await scans(harness)
                second.setblocking(False)  # noqa: FBT003 -- the method takes no keyword
                harness.preparer.ports, harness.preparer.listeners = {80}, {80: second}
                await scans(harness, 1)
            assert "RUNNING" not in harness.states

            connection, _ = await asyncio.get_running_loop().sock_accept(harness.preparer.listeners[80])
            connection.close()
            await harness.until(types.TASK_STATE_RUNNING)
            assert not harness.reported[-1].notice
            harness.runtime.end(0)
            await running

    play(scenario)


def test_a_crashed_task_is_not_ready_while_its_exit_is_on_the_way(tmp_path: Path) -> None:
    """The ports of a process that is gone cannot be read, so the last scan still shows them as open."""

    async def scenario() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            harness, running = start_with_listener(tmp_path, UPDATES[0], listener)
            await scans(harness, 1)
            harness.preparer.is_process_gone = True
            harness.preparer.listeners.clear()
        await scans(harness)
        assert "RUNNING" not in harness.states
        harness.runtime.end(1)
        await running

    play(scenario)


@pytest.mark.parametrize(
    "fields",
    [
        "endpoint {spec {routes {port: 80}}} port_wait {ports: 80 timeout_ms: 3600000}",
        "port_wait {ports: 80 required_ports: 80 timeout_ms: 50}",
    ],
    ids=["first deploy", "timeout"],
)
def test_a_task_that_listens_can_be_ready_without_accepting(tmp_path: Path, fields: str) -> None:
    """Only an update waits for that, and only until the timeout, because a server need not close an idle connection."""

    async def scenario() -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            harness, running = start_with_listener(tmp_path, fields, listener)
            await harness.until(types.TASK_STATE_RUNNING)
            harness.runtime.end(0)
            await running

    play(scenario)
