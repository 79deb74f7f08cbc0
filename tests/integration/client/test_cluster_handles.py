"""The client's handles for the cluster, nodes, networks and configs, against a real manager."""

import asyncio
import io
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

import orch
from orch_proto.control_pb2 import UnlockKeyResponse
from orch_proto.specs_pb2 import ClusterSpec, ConfigSpec, NetworkSpec, NodeSpec, Team
from orch_proto.types_pb2 import Annotations
from orch_rpc.backups import read_backup
from orch_support.clock import now_unix_ms
from support.cli.fake_control import orch as command
from support.rpc.real_manager import RealManager, with_manager

pytestmark = pytest.mark.slow


def with_client(directory: Path, scenario: Callable[[orch.Client], Awaitable[None]]) -> None:
    async def run(manager: RealManager) -> None:
        async with orch.connect(f"unix://{manager.socket}") as client:
            await scenario(client)

    with_manager(directory, run)


def test_concurrent_edits_are_all_kept(tmp_path: Path) -> None:
    """An edit of the cluster or of a node starts over after another change, whereas an update fails."""

    def limit_history(spec: ClusterSpec) -> None:
        spec.orchestration.task_history_limit = 2

    def label(name: str) -> Callable[[NodeSpec | ClusterSpec], None]:
        return lambda spec: spec.annotations.labels.update({name: "yes"})

    async def scenario(client: orch.Client) -> None:
        before = await client.cluster.get()
        await asyncio.gather(client.cluster.edit(limit_history), client.cluster.edit(label("a")))
        spec = (await client.cluster.get()).spec
        assert (spec.orchestration.task_history_limit, set(spec.annotations.labels)) == (2, {"a"})
        with pytest.raises(orch.OutOfDate):
            await client.cluster.update(before, before.spec)
        await asyncio.gather(client.nodes.edit("self", label("a")), client.nodes.edit("self", label("b")))
        assert set((await client.nodes.get("self")).spec.annotations.labels) == {"a", "b"}
        assert await client.nodes.promote("self") is None

    with_client(tmp_path, scenario)


def test_removing_self_means_the_manager_that_answers(tmp_path: Path) -> None:
    """The name is understood as in the other methods, so the error gives the real obstacle."""

    async def scenario(client: orch.Client) -> None:
        for force in (False, True):
            with pytest.raises(orch.FailedPrecondition, match="manager"):
                await client.nodes.remove("self", force=force)

    with_client(tmp_path, scenario)


def test_a_team_keeps_the_settings_that_are_not_edited(tmp_path: Path) -> None:
    """Concurrent edits are all kept, and only one of two concurrent calls creates the team."""

    async def scenario(client: orch.Client) -> None:
        results = await asyncio.gather(*(client.teams.create("shop") for _ in range(2)), return_exceptions=True)
        assert sum(isinstance(result, orch.AlreadyExists) for result in results) == 1
        await asyncio.gather(
            client.teams.update("shop", lambda team: team.MergeFrom(Team(tasks=3, memory_bytes=2**30))),
            client.teams.update("shop", lambda team: team.privileges.append("gpus")),
            client.teams.create("blog", lambda team: team.MergeFrom(Team(tasks=0))),
        )
        await client.teams.update("shop", lambda team: team.ClearField("tasks"))
        blog = Team(name="blog", tasks=0, userns=True)
        shop = Team(name="shop", memory_bytes=2**30, privileges=["gpus"], userns=True)
        assert [summary.team for summary in await client.teams.list()] == [blog, shop]
        await client.teams.remove("blog")
        for call in (client.teams.get, client.teams.remove):
            with pytest.raises(orch.NotFound):
                await call("blog")

    with_client(tmp_path, scenario)


def test_configs_and_networks_are_created_backed_up_and_removed(tmp_path: Path) -> None:
    """New labels keep a config's data, a backup is complete, and pruning returns the names of the networks."""

    async def scenario(client: orch.Client) -> None:
        config = (await client.configs.create("motd", b"good morning")).value
        await client.configs.update(config, ConfigSpec(annotations=Annotations(name="motd", labels={"a": "b"})))
        spec = (await client.configs.get("motd")).spec
        assert (spec.data, dict(spec.annotations.labels)) == (b"good morning", {"a": "b"})
        await client.cluster.backup(file := io.BytesIO())
        file.seek(0)
        assert read_backup(file).header.cluster_id == (await client.cluster.get()).id
        await client.configs.remove("motd")
        assert not await client.configs.list()
        await client.networks.create(NetworkSpec(annotations=Annotations(name="spare")))
        assert await client.networks.prune() == ["spare"]
        with pytest.raises(orch.InvalidArgument, match="predefined"):
            await client.networks.get("host")

    with_client(tmp_path, scenario)


def test_the_calls_of_a_closed_client_fail_with_an_orch_error(tmp_path: Path) -> None:
    """A task that is still reading gets an error instead of a cancellation, and nothing reports a lost manager."""
    notices: list[orch.Notice] = []

    async def scenario(manager: RealManager) -> None:
        async with orch.connect(f"unix://{manager.socket}", on_notice=notices.append) as client:
            reading = asyncio.ensure_future(anext(client.cluster.events(service="none")))
            await client.nodes.list()  # lets the stream start
        for call in (reading, client.nodes.list(), anext(client.cluster.events()), client.tasks.exec("web", ["ls"])):
            with pytest.raises(orch.Cancelled, match="the client is closed"):
                await call

    with_manager(tmp_path, scenario)
    assert not notices


def test_following_events_and_the_audit_log_ends_at_the_time_limit(tmp_path: Path) -> None:
    """Both streams end on their own, and the audit log leaves out what happened later."""

    async def scenario(client: orch.Client) -> None:
        await client.configs.create("motd", b"good morning")
        until_ms = now_unix_ms() + 300
        assert not [event async for event in client.cluster.events(name="none", until_unix_ms=until_ms)]
        await client.configs.remove("motd")
        pages = [page async for page in client.cluster.audit_log(until_unix_ms=until_ms, follow=True)]
        actions = [record.action for page in pages for record in page.records if "motd" in record.action]
        assert actions == ["create config motd"]

    with_client(tmp_path, scenario)


def test_a_backup_can_go_into_a_pipe(tmp_path: Path) -> None:
    """The command writes into a named pipe instead of replacing it, so that a backup can be encrypted on the way."""
    os.mkfifo(pipe := tmp_path / "pipe")
    reader = os.open(pipe, os.O_RDONLY | os.O_NONBLOCK)

    async def scenario(manager: RealManager) -> None:
        assert (await command("--host", f"unix://{manager.socket}", "backup", "save", str(pipe))).status == 0

    with os.fdopen(reader, "rb") as stream:
        with_manager(tmp_path, scenario)
        assert pipe.is_fifo()
        assert read_backup(io.BytesIO(stream.read())).data


def test_each_manager_that_does_not_confirm_a_new_unlock_key_gets_a_warning() -> None:
    """The key is returned all the same, because the other managers need it."""
    notices: list[orch.Notice] = []
    connection = Mock(on_notice=notices.append)
    response = UnlockKeyResponse(unlock_key="new", unconfirmed_managers=["n2", "n3"])
    connection.control.UnlockKey = AsyncMock(return_value=response)
    assert asyncio.run(orch.ClusterHandle(connection).rotate_unlock_key()) == "new"
    assert [each.what for each in notices] == ["n2 did not confirm the change", "n3 did not confirm the change"]
    assert all(each.is_warning and "keep the previous key" in each.advice for each in notices)
