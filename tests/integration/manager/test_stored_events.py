"""Stored events with real manager processes: failover, both datastores, new managers and restores."""

import asyncio
import shutil
import signal
from contextlib import aclosing
from pathlib import Path

import pytest

import orch
from orch_proto.control_pb2 import ClusterEvent
from orch_proto.types_pb2 import OBJECT_KIND_CONFIG
from support.etcd_server import EtcdServer
from support.manager.manager_cluster import ManagerNode, managers, until
from support.manager.operations import EMBEDDED, make_backup, migrate, restore

pytestmark = [pytest.mark.long, pytest.mark.timeout(240)]


async def stored(node: ManagerNode) -> list[ClusterEvent]:
    async with orch.connect(f"unix://{node.socket}") as client:
        return [event async for event in client.cluster.events(follow=False)]


async def configs_and_gaps(node: ManagerNode) -> list[str]:
    events = await stored(node)
    return [each.object_name for each in events if each.kind == OBJECT_KIND_CONFIG or each.action == "gap"]


def test_every_manager_gives_the_same_answer(tmp_path: Path) -> None:
    """That includes one that joins after a snapshot, on either datastore, and one that was killed as the leader."""

    async def scenario(etcd: EtcdServer) -> None:
        async with managers(tmp_path, 1) as cluster:
            first = cluster.nodes[0]
            await first.write("embedded")
            assert (await migrate(first, etcd.spec())).status == 0
            await first.write("etcd")
            assert await configs_and_gaps(await cluster.join()) == ["embedded", "etcd"]
            await cluster.voters(2)
            assert (await migrate(first, EMBEDDED)).status == 0
            third = await cluster.join()
            await cluster.voters(3)
            assert await configs_and_gaps(third) == ["embedded", "etcd"]

            leader = await cluster.leader()
            await leader.write("last")
            await leader.stop(signal.SIGKILL)
            successor = await cluster.leader(besides=leader.node_id)
            await successor.write("afterwards")
            await leader.start()

            async def agree() -> bool:
                return await stored(cluster.nodes[0]) == await stored(cluster.nodes[1]) == await stored(third)

            await until(agree, "the managers agree")
            assert await configs_and_gaps(leader) == ["embedded", "etcd", "last", "afterwards"]
            assert [each.object_id for each in await stored(leader) if each.action == "leader"][-1] == successor.node_id

    (tmp_path / "etcd").mkdir()
    with EtcdServer(tmp_path / "etcd", tls=True) as server:
        asyncio.run(scenario(server))


def test_a_follower_resumes_and_a_restore_is_a_gap(tmp_path: Path) -> None:
    """A stream loses and repeats nothing across a crash. What a backup lacks is reported, by later managers too."""

    async def scenario() -> None:
        async with managers(tmp_path, 1) as cluster:
            (node,) = cluster.nodes
            await node.write("c1")
            async with (
                orch.connect(f"unix://{node.socket}") as client,
                aclosing(client.cluster.events(last=1, name=["c1", "c2", "c3"])) as events,
            ):
                assert (await anext(events)).object_name == "c1"
                await node.stop(signal.SIGKILL)
                await node.start()
                await cluster.leader()
                await node.write("c2")
                await node.write("c3")
                assert [(await anext(events)).object_name for _ in range(2)] == ["c2", "c3"]
            await make_backup(node, tmp_path / "backup")
            await node.stop()
            shutil.rmtree(node.directory / "state")
            assert restore(node, tmp_path / "backup").returncode == 0
            await node.start()
            await node.write("restored")
            assert await configs_and_gaps(node) == ["history", "restored"]
            async with orch.connect(f"unix://{node.socket}") as client:
                tokens = await client.cluster.join_tokens()  # the restore has replaced them
            second = await cluster.join(token=tokens.manager)
            await cluster.voters(2)
            assert await configs_and_gaps(second) == ["history", "restored"]

    asyncio.run(scenario())
