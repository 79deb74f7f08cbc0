"""Backup, restore, autolock and rejoining with real manager processes."""

import asyncio
import json
import shutil
import signal
from io import BytesIO
from pathlib import Path

import pytest

import orch
from orch_consensus.errors import StateLocked
from orch_manager.state.autolock import parse_key
from orch_proto import control_pb2 as control
from orch_proto.control_pb2 import UnlockKeyAction
from orch_proto.specs_pb2 import NodeRole
from orch_raft.storage import check_unlock_key, is_locked
from orch_rpc.backups import read_backup
from orch_rpc.channels import STALE_METADATA
from orch_rpc.errors import InvalidArgument
from orch_rpc.tokens import parse_token
from support.manager.manager_cluster import CLUSTER_ID, ManagerNode, managers, raises_with, until
from support.manager.operations import make_backup, restore, unlock_key

pytestmark = pytest.mark.timeout(90)


@pytest.mark.slow
def test_restore_creates_single_manager_cluster(tmp_path: Path) -> None:
    """A backup from any manager restores the state, CA and IDs, and other managers can join afterwards."""

    async def scenario() -> None:
        backup = tmp_path / "backup"
        async with managers(tmp_path, 3) as cluster:
            await cluster.nodes[0].write("kept")
            await make_backup(cluster.nodes[2], backup)
            source_node_id = cluster.nodes[2].node_id
            token = cluster.trust
        new = ManagerNode(tmp_path, "fresh")
        done = restore(new, backup)
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout) == {"node_id": source_node_id, "cluster_id": CLUSTER_ID}
        new.node_id = source_node_id
        await new.start()
        cluster.nodes[:] = [new]
        cluster.trust = token
        try:
            assert await new.names() == {"kept"}
            info = await new.info()
            assert [member.node_id for member in info.members] == [source_node_id]
            await new.write("after")
            async with orch.connect(f"unix://{new.socket}") as client:
                tokens = await client.cluster.join_tokens()
            cluster.trust.root_ca.join_tokens.manager = parse_token(tokens.manager).secret
            await cluster.join(new)
            await cluster.voters(2)
            assert await cluster.nodes[1].names() == {"kept", "after"}
        finally:
            await cluster.stop()

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_locked_cluster_is_restored_locked(tmp_path: Path) -> None:
    """The new encryption key is never on the disk in clear text, and the manager starts without the user's help."""

    async def scenario() -> None:
        async with managers(tmp_path, 1) as cluster:
            key = await unlock_key(cluster.nodes[0], UnlockKeyAction.UNLOCK_KEY_ACTION_LOCK)
            await make_backup(cluster.nodes[0], tmp_path / "backup")
        assert restore(new := ManagerNode(tmp_path, "fresh"), tmp_path / "backup").returncode == 0
        assert is_locked(new.directory / "state")
        assert (new.directory / "unlock.key").read_text() == key

    asyncio.run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["cut", "flipped", "foreign"])
def test_damaged_backup_writes_nothing(tmp_path: Path, damage: str) -> None:
    """A truncated, altered or unrelated file is rejected before anything is written."""

    async def scenario() -> None:
        backup = tmp_path / "backup"
        async with managers(tmp_path, 1) as cluster:
            await make_backup(cluster.nodes[0], backup)
        data = bytearray(backup.read_bytes())
        if damage == "cut":
            del data[-10:]
        elif damage == "flipped":
            data[len(data) // 2] ^= 1
        else:
            data[:] = b"something else"
        backup.write_bytes(data)
        with raises_with(InvalidArgument, "cannot use the backup"):
            read_backup(BytesIO(bytes(data)))
        new = ManagerNode(tmp_path, "fresh")
        done = restore(new, backup)
        assert done.returncode == 1
        assert "cannot use the backup" in json.loads(done.stdout)["error"]
        assert not (new.directory / "state").exists()

    asyncio.run(scenario())


@pytest.mark.slow
def test_a_changed_unlock_key_is_on_the_disks_when_it_is_returned(tmp_path: Path) -> None:
    """A manager that is killed right afterwards needs the new key. One that is down is named."""

    async def scenario() -> None:
        async with managers(tmp_path, 3) as cluster:
            first = await unlock_key(cluster.nodes[1], UnlockKeyAction.UNLOCK_KEY_ACTION_LOCK)
            assert await _all_encrypted(cluster.nodes, first)
            await cluster.nodes[2].stop(signal.SIGKILL)
            async with cluster.nodes[1].control() as stub:
                response = await stub.UnlockKey(control.UnlockKeyRequest(action=control.UNLOCK_KEY_ACTION_ROTATE))
            assert await _all_encrypted(cluster.nodes[:2], response.unlock_key)
            assert response.unconfirmed_managers == [cluster.nodes[2].name]

    asyncio.run(scenario())


@pytest.mark.long
def test_locked_manager_needs_its_key(tmp_path: Path) -> None:
    """A locked manager exits with status 4 unless it gets the current unlock key."""

    async def scenario() -> None:
        async with managers(tmp_path, 3) as cluster:
            await cluster.nodes[0].write("kept")
            first = await unlock_key(cluster.nodes[1], UnlockKeyAction.UNLOCK_KEY_ACTION_LOCK)
            await until(lambda: _all_encrypted(cluster.nodes, first), "all have encrypted their keys")
            second = await unlock_key(cluster.nodes[2], UnlockKeyAction.UNLOCK_KEY_ACTION_ROTATE)
            assert first != second

            await until(
                lambda: _all_encrypted(cluster.nodes, second), "all have encrypted their keys with the second key"
            )
            await until(
                lambda: _encryption_keys_changed(cluster.nodes), "what a holder of the first key could read is gone"
            )
            node = cluster.nodes[1]
            for key in ("", first):
                await node.stop(signal.SIGKILL)
                if key:
                    (node.directory / "unlock.key").write_text(key)
                with pytest.raises(AssertionError, match="ended at its start"):
                    await node.start()
                assert await node.wait_for_exit() == 4
                assert not (node.directory / "unlock.key").exists()
            (node.directory / "unlock.key").write_text(second)
            await node.start()
            assert not (node.directory / "unlock.key").exists()
            await until(lambda: _has(node, {"kept"}), "the unlocked manager follows")
            for other in (cluster.nodes[0], cluster.nodes[2]):
                await other.stop(signal.SIGKILL)
            async with node.control() as stub:  # the last manager can still show the key
                shown = await stub.GetUnlockKey(control.GetUnlockKeyRequest(), metadata=STALE_METADATA)
            assert shown.unlock_key == second
            for other in (cluster.nodes[0], cluster.nodes[2]):
                (other.directory / "unlock.key").write_text(shown.unlock_key)
                await other.start()
            await cluster.leader()
            assert not await unlock_key(node, UnlockKeyAction.UNLOCK_KEY_ACTION_DISABLE)
            await until(lambda: _none_encrypted(cluster.nodes), "all have decrypted their keys")
            await node.stop(signal.SIGKILL)
            await node.start()
            await until(lambda: _has(node, {"kept"}), "it starts without a key again")

    asyncio.run(scenario())


async def _all_encrypted(nodes: list[ManagerNode], key: str) -> bool:
    try:
        for node in nodes:
            if not is_locked(node.directory / "state"):
                return False
            check_unlock_key(node.directory / "state", parse_key(key))
    except StateLocked:
        return False
    return True


async def _encryption_keys_changed(nodes: list[ManagerNode]) -> bool:
    return all("encryption_keys.rotated" in node.log for node in nodes)


async def _none_encrypted(nodes: list[ManagerNode]) -> bool:
    return not any(is_locked(node.directory / "state") for node in nodes)


async def _has(node: ManagerNode, names: set[str]) -> bool:
    return names <= await node.names()


@pytest.mark.long
def test_a_manager_that_lost_its_disk_joins_under_another_id(tmp_path: Path) -> None:
    """A manager that lost its state rejoins as the same node with a new member ID, replacing its old member."""

    async def scenario() -> None:
        async with managers(tmp_path, 3) as cluster:
            await cluster.nodes[0].write("kept")
            lost = cluster.nodes[2]
            before = {member.node_id: member.raft_id for member in (await lost.info()).members}
            await lost.stop(signal.SIGKILL)
            shutil.rmtree(lost.directory / "state")
            await lost.start()
            await cluster.voters(3)
            await until(lambda: _has(lost, {"kept"}), "it has everything again")
            after = {member.node_id: member.raft_id for member in (await lost.info()).members}
            assert after[lost.node_id] != before[lost.node_id]
            assert {**after, lost.node_id: 0} == {**before, lost.node_id: 0}

    asyncio.run(scenario())


@pytest.mark.slow
def test_demoted_node_cannot_join_raft(tmp_path: Path) -> None:
    """A manager certificate is not enough to join. The node's desired role must also be manager."""

    async def scenario() -> None:
        async with managers(tmp_path, 1) as cluster:
            joiner = await cluster.join(start=False)
            await cluster.nodes[0].set_role(joiner.node_id, NodeRole.NODE_ROLE_WORKER)
            starting = asyncio.create_task(joiner.start())

            async def logged_reason() -> bool:
                return "its desired role is not manager" in joiner.log

            await until(logged_reason, "the reason is logged")
            assert len((await cluster.nodes[0].info()).members) == 1
            await cluster.nodes[0].set_role(joiner.node_id, NodeRole.NODE_ROLE_MANAGER)
            await starting
            await cluster.voters(2)

    asyncio.run(scenario())
