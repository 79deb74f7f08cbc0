"""Forwarding, elections and membership with real manager processes over mutual TLS."""

import asyncio
import contextlib
import signal
from pathlib import Path

import pytest

from orch_agent.daemon.certificate_renewal import join
from orch_proto import defaults
from orch_proto.control_pb2 import CallNodesRequest
from orch_proto.dispatcher_pb2 import AgentMessage
from orch_proto.dispatcher_pb2_grpc import DispatcherStub
from orch_proto.specs_pb2 import NodeRole
from orch_rpc.errors import AlreadyExists, FailedPrecondition, Unavailable
from orch_rpc.tls import manager_channel
from orch_rpc.tokens import JoinToken
from support.manager.manager_cluster import ManagerNode, managers, raises_with, remove, until, write

pytestmark = pytest.mark.timeout(90)


def test_any_manager_takes_writes_and_serves_reads(tmp_path: Path) -> None:
    """A write sent to a follower is forwarded, and is immediately readable on every manager."""

    async def scenario() -> None:
        async with managers(tmp_path, 3) as cluster:
            leader = await cluster.leader()
            for number, node in enumerate(cluster.nodes):
                await node.write(f"by-{number}")
                for reader in cluster.nodes:
                    assert f"by-{number}" in await reader.names()
            info = await cluster.nodes[1].info()
            assert info.node_id == cluster.nodes[1].node_id
            assert info.leader_node_id == leader.node_id
            assert info.tolerates == 1

    asyncio.run(scenario())


@pytest.mark.long
def test_managers_without_a_quorum_count_who_is_lost(tmp_path: Path) -> None:
    """With two of four managers down, a survivor reports exactly those two as unreachable."""

    async def scenario() -> None:
        async with managers(tmp_path, 4) as cluster:
            for node in cluster.nodes[:2]:
                await node.stop(signal.SIGKILL)

            async def counts_correctly() -> bool:
                info = await cluster.nodes[2].info()
                lost = {member.node_id for member in info.members if not member.reachable}
                return not info.leader_node_id and lost == {node.node_id for node in cluster.nodes[:2]}

            await until(counts_correctly, "two unreachable managers")

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_killed_leader_is_replaced_and_nothing_acknowledged_is_lost(tmp_path: Path) -> None:
    """After kill -9 of the leader, the next write through any manager succeeds without a client retry."""

    async def scenario() -> None:
        async with managers(tmp_path, 3) as cluster:
            leader = await cluster.leader()
            await leader.write("before")
            await leader.stop(signal.SIGKILL)
            other = cluster.alive()[0]
            await other.write("after")
            assert {"before", "after"} <= await other.names()
            await leader.start()
            await until(lambda: _has(leader, {"before", "after"}), "the old leader follows")

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_call_during_an_election_waits_for_its_node(tmp_path: Path) -> None:
    """The call has waited for a leader on the manager that wins, where the node attaches only afterwards."""

    async def list_volumes(manager: ManagerNode, node_id: str) -> str:
        async with manager.control() as stub:
            response = await stub.CallNodes(CallNodesRequest(node=node_id, call={"volume_list": {}}), timeout=30)
        return response.answers[0].result.error.message

    async def scenario() -> None:
        async with managers(tmp_path, 3) as cluster:
            leader, root_ca = await cluster.leader(), cluster.trust.root_ca
            token = JoinToken(root_ca.certificate_digest, root_ca.join_tokens.worker).to_text()
            worker = (await join(leader.address, token, hostname="worker")).identity
            opening = AgentMessage(open={"node_id": worker.name})
            async with manager_channel(leader.address, worker) as channel:
                session = DispatcherStub(channel).Attach()
                await session.write(opening)
                assert (await session.read()).HasField("opened")
                await leader.write("after-attaching")
                await leader.stop(signal.SIGKILL)
            calls = asyncio.gather(*(list_volumes(manager, worker.name) for manager in cluster.alive()))
            await cluster.alive()[0].write("after-the-election")  # The new leader now accepts sessions.
            async with manager_channel((await cluster.leader()).address, worker) as channel:
                session = DispatcherStub(channel).Attach()
                await session.write(opening)

                async def answer() -> None:
                    while message := await session.read():
                        if message.HasField("call"):
                            result = {"call_id": message.call.call_id, "volume_list": {}}
                            await session.write(AgentMessage(call_result=result))

                answering = asyncio.create_task(answer())
                assert await calls == ["", ""]
                answering.cancel()

    asyncio.run(scenario())


@pytest.mark.slow
def test_stopping_leader_transfers_leadership(tmp_path: Path) -> None:
    """A leader transfers leadership before it stops, so no write fails."""

    async def scenario() -> None:
        async with managers(tmp_path, 3) as cluster:
            leader = await cluster.leader()
            other = next(node for node in cluster.nodes if node is not leader)
            stopping = asyncio.create_task(leader.stop())
            for number in range(20):
                await other.write(f"w{number}")
            assert await stopping == 0
            assert "leader.transferred" in leader.log
            assert len(await other.names()) == 20

    asyncio.run(scenario())


@pytest.mark.slow
def test_without_a_quorum_only_stale_reads_are_served(tmp_path: Path) -> None:
    """With two of three managers down, stale reads succeed and other calls report that there is no leader."""

    async def scenario() -> None:
        async with managers(tmp_path, 3) as cluster:
            await cluster.nodes[0].write("kept")
            last = cluster.nodes[2]
            await until(lambda: _has(last, {"kept"}), "all have it")
            for node in cluster.nodes[:2]:
                await node.stop(signal.SIGKILL)
            with raises_with(Unavailable, "there has been no leader", "orch cluster recover"):
                await last.write("lost")
            assert await last.names(stale=True) == {"kept"}
            info = await last.info(stale=True)
            assert info.no_leader_for_ms > 0
            assert info.tolerates == 0
            assert "there is no leader" in info.warnings[0]
            assert "may be out of date" in info.warnings[1]

    asyncio.run(scenario())


@pytest.mark.slow
def test_demoted_manager_leaves_and_exits(tmp_path: Path) -> None:
    """A demoted leader transfers leadership, then exits with the status for removal."""

    async def scenario() -> None:
        async with managers(tmp_path, 3) as cluster:
            leader = await cluster.leader()
            other = next(node for node in cluster.nodes if node is not leader)
            response = await other.set_role(leader.node_id, NodeRole.NODE_ROLE_WORKER)
            assert "an odd number is better" in response.warnings[0]
            assert await leader.wait_for_exit() == 5
            await cluster.voters(2)
            node = await other.node(leader.node_id)
            assert node.role == NodeRole.NODE_ROLE_WORKER
            assert not node.HasField("manager")
            await other.write("goes-on")

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_demotion_that_would_lose_the_quorum_is_refused(tmp_path: Path) -> None:
    """With one of three managers unreachable, demoting another one fails with an explanation."""

    async def scenario() -> None:
        async with managers(tmp_path, 3) as cluster:
            leader = await cluster.leader()
            away, stays = (node for node in cluster.nodes if node is not leader)
            await away.stop(signal.SIGKILL)

            async def noticed() -> bool:
                return any(not member.reachable for member in (await leader.info()).members)

            await until(noticed, "the leader knows that one is away")
            with raises_with(FailedPrecondition, "the quorum would be lost", "of the 2 remaining managers, 1 can"):
                await leader.set_role(stays.node_id, NodeRole.NODE_ROLE_WORKER)
            # The unreachable manager can be demoted, because the others form a quorum.
            await leader.set_role(away.node_id, NodeRole.NODE_ROLE_WORKER)
            await cluster.voters(2)

    asyncio.run(scenario())


async def _has(node: ManagerNode, names: set[str]) -> bool:
    return names <= await node.names()


@pytest.mark.slow
def test_deposed_leader_serves_no_stale_errors(tmp_path: Path) -> None:
    """A suspended leader's first responses reflect the changes made while it was suspended."""

    async def scenario() -> None:
        async with managers(tmp_path, 3) as cluster:
            await cluster.nodes[0].write("gone")
            await cluster.nodes[0].write("kept")
            sleeper = await cluster.leader()
            other = next(node for node in cluster.nodes if node is not sleeper)
            assert sleeper.process is not None
            async with sleeper.control() as stub:
                await write(stub, "connected")
                sleeper.process.send_signal(signal.SIGSTOP)
                try:
                    await until(lambda: _written(other, "new"), "another leads")
                    await other.remove("gone")
                    # These calls are already in its socket when it resumes, before it learns of the new term.
                    requested = (write(stub, "gone"), remove(stub, "new"), write(stub, "kept"))
                    calls = [asyncio.create_task(item) for item in requested]
                    await asyncio.sleep(0.3)
                finally:
                    sleeper.process.send_signal(signal.SIGCONT)
                created, removed, refused = await asyncio.gather(*calls, return_exceptions=True)
            assert created is None
            assert removed is None
            assert isinstance(refused, AlreadyExists)
            assert await other.names() == {"gone", "kept", "connected"}

    asyncio.run(scenario())


async def _written(node: ManagerNode, name: str) -> bool:
    with contextlib.suppress(AlreadyExists):
        await node.write(name)
    return True


@pytest.mark.slow
def test_workers_learn_of_changes_without_a_heartbeat(tmp_path: Path) -> None:
    """The managers and the period are pushed. A worker whose only known manager dies must know the others by then."""

    async def scenario() -> None:
        async with managers(tmp_path, 1) as cluster:
            first, root_ca = cluster.nodes[0], cluster.trust.root_ca
            spec = (await first.info()).cluster.spec
            spec.dispatcher.heartbeat_period_ms = defaults.HEARTBEAT_PERIOD_MAX_MS
            await first.update_cluster(spec)
            token = JoinToken(root_ca.certificate_digest, root_ca.join_tokens.worker).to_text()
            worker = (await join(first.address, token, hostname="worker")).identity
            async with manager_channel(first.address, worker) as channel:
                session = DispatcherStub(channel).Attach()
                await session.write(AgentMessage(open={"node_id": worker.name}))
                assert (await session.read()).opened.managers == [str(first.address)]

                async def next_list() -> set[str]:
                    while not (addresses := (await session.read()).heartbeat.managers):
                        pass
                    return set(addresses)

                second = await cluster.join()
                assert await next_list() == {str(first.address), str(second.address)}
                await cluster.voters(2)
                await first.set_role(second.node_id, NodeRole.NODE_ROLE_WORKER)
                assert await next_list() == {str(first.address)}
                spec.dispatcher.heartbeat_period_ms = 60_000
                await first.update_cluster(spec)
                while not (period_ms := (await session.read()).heartbeat.period_ms):
                    pass
                assert period_ms == pytest.approx(60_000, abs=defaults.HEARTBEAT_JITTER_MS + 100)  # half a slot

    asyncio.run(scenario())
