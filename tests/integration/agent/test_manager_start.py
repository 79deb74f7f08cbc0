"""Commands wait for a process that is slow to start, and fail as soon as it exits.

The tests move the event loop's clock forward, so that minutes of waiting take no time.
"""

import asyncio
import json
import signal
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from ipaddress import IPv4Network
from pathlib import Path

import pytest

from orch_agent.daemon.bootstrap import create_trust, initial_objects
from orch_agent.daemon.cluster_node import ClusterNode
from orch_agent.daemon.manager_process import ManagerStartup
from orch_agent.daemon.options import read_options
from orch_agent.gateway.activation import GatewayActivator
from orch_agent.host.membership import NodeMembership, NodeStateFile
from orch_model.ids import new_id
from orch_playground import daemon
from orch_playground.layout import Layout
from orch_playground.processes import ProcessId, identify, with_directory_option
from orch_proto.daemon_pb2 import InitClusterRequest
from orch_rpc.errors import FailedPrecondition, Unavailable
from orch_rpc.identity import IdentityStore
from orch_support.cancellation import first_error_group
from support.free_ports import free_ports
from support.polling import until
from support.processes import idle_shell


async def skip(seconds: int) -> None:
    """Moves the clock of the running loop forward, one second at a time."""
    loop = asyncio.get_running_loop()
    clock = loop.time
    for offset_s in range(1, seconds + 1):
        loop.time = lambda offset_s=offset_s: clock() + offset_s  # type: ignore[method-assign, misc]
        for _ in range(10):
            await asyncio.sleep(0)


@asynccontextmanager
async def starting_node(directory: Path, port: int = 0) -> AsyncIterator[tuple[ClusterNode, ProcessId]]:
    """Yields the first node of a new cluster and its manager, which is stopped by SIGSTOP. The agent does not run."""
    address = f"127.0.0.1:{port or free_ports()}"
    membership = NodeMembership(
        node_id=new_id(),
        cluster_id=new_id(),
        advertise_address=address,
        listen_address=address,
        data_path_address="127.0.0.1",
        managers=(address,),
    )
    trust = create_trust(membership.cluster_id, membership.node_id)
    identities = IdentityStore(directory)
    identities.save(trust.identity)
    bootstrap = directory / "bootstrap.pb"
    bootstrap.write_bytes(initial_objects(membership, "one", InitClusterRequest(), trust).SerializeToString())
    options = read_options(
        [f"--state-dir={directory}", f"--run-dir={directory}", "--manager-metrics-addr=", "--ui=off"]
    )
    async with first_error_group() as group:
        node = ClusterNode(
            membership,
            identities=identities,
            options=options,
            gateway=GatewayActivator([], options.gateway_account, directory),
            state=NodeStateFile(directory),
            group=group,
        )
        node._start_manager(ManagerStartup(bootstrap=bootstrap))
        await until(lambda: with_directory_option(directory))
        (process,) = with_directory_option(directory)
        process.send(signal.SIGSTOP)
        try:
            yield node, process
        finally:
            process.kill()
            await node.stop()


def test_slow_manager_is_waited_for(tmp_path: Path) -> None:
    """No wait ends while the manager is slow. An agent that cannot connect is an error once the manager responds."""

    async def scenario() -> None:
        async with starting_node(tmp_path) as (node, process):
            node.agent._session.status.last_error = "no route to host"
            listening = asyncio.create_task(node.wait_for_manager("cannot unlock"))
            connected = asyncio.create_task(node.wait_connected("cannot create a cluster"))
            await skip(300)
            assert not listening.done()
            assert not connected.done()
            process.send(signal.SIGCONT)
            await listening
            process.send(signal.SIGSTOP)
            await skip(300)
            assert not connected.done()
            process.send(signal.SIGCONT)
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr("orch_agent.daemon.cluster_node.OBSTACLE_CHECK_S", 0)
                with pytest.raises(Unavailable, match="no route to host"):
                    await connected

    asyncio.run(scenario())


def test_killed_manager_ends_the_wait(tmp_path: Path) -> None:
    """The first exit is an error, although orchd starts the manager again."""

    async def scenario() -> None:
        async with starting_node(tmp_path) as (node, process):
            process.kill()
            with pytest.raises(FailedPrecondition, match="killed by signal 9"):
                await node.wait_for_manager("cannot recover")

    asyncio.run(scenario())


def test_crash_loop_is_reported_with_its_cause(tmp_path: Path) -> None:
    """The error of a manager that cannot open its port reaches the user."""

    async def scenario(port: int) -> None:
        async with starting_node(tmp_path, port) as (node, process):
            process.send(signal.SIGCONT)
            with pytest.raises(FailedPrecondition, match=rf"exited with status 1.*{port}"):
                await node.wait_connected("cannot create a cluster")

    port = free_ports()
    with socket.create_server(("127.0.0.1", port)):
        asyncio.run(scenario(port))


def test_only_a_lasting_problem_ends_the_wait(tmp_path: Path) -> None:
    """A living manager's problem is an error if it lasts, but not if it comes and goes."""
    file = tmp_path / "orch-manager/problem"
    problem = json.dumps({"reason": "etcd is unreachable", "advice": "start etcd"})

    async def scenario() -> None:
        async with starting_node(tmp_path) as (node, _):
            waiting = asyncio.create_task(node.wait_for_manager("cannot unlock"))
            for _ in range(5):
                file.write_text(problem)
                await skip(10)
                file.unlink()
                await skip(3)
            assert not waiting.done()
            file.write_text(problem)
            await skip(30)
            with pytest.raises(Unavailable, match=r"(?s)etcd is unreachable.*start etcd"):
                waiting.result()

    asyncio.run(scenario())


def test_stopping_the_node_ends_the_wait(tmp_path: Path) -> None:
    """A hung manager delays neither the waiting command nor, beyond its grace period, the node's stop."""

    async def scenario() -> None:
        async with starting_node(tmp_path) as (node, process):
            waiting = asyncio.create_task(node.wait_connected("cannot create a cluster"))
            stopping = asyncio.create_task(node.stop())
            await skip(30)
            await stopping
            assert not process.is_alive()
            with pytest.raises(FailedPrecondition, match="left the cluster"):
                await waiting

    asyncio.run(scenario())


def test_playground_waits_for_a_living_daemon(capsys: pytest.CaptureFixture[str]) -> None:
    """The playground says that it still waits for a daemon, until that daemon exits."""
    node = Layout("never-started", IPv4Network("192.0.2.0/24"), 1).nodes[0]

    async def scenario(process: ProcessId) -> None:
        waiting = asyncio.create_task(daemon.wait_until_responsive(node, process))
        await skip(300)
        assert not waiting.done()
        assert "still waiting for node-1" in capsys.readouterr().err
        process.kill()
        with pytest.raises(FailedPrecondition, match="its daemon exited"):
            await waiting

    with idle_shell() as shell:
        process = identify(shell.pid)
        assert process is not None
        asyncio.run(scenario(process))
