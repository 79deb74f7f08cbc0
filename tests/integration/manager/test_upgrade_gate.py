"""A new leader pauses changes while a manager is old, converts the state once none is, and then admits no old one."""

from __future__ import annotations

import asyncio
import hashlib
import io
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import AsyncMock

import grpc.aio
import pytest

import orch
from orch_agent.daemon import certificate_renewal
from orch_manager.api.service import ControlService
from orch_manager.server.process import Manager, ManagerOptions
from orch_manager.server.startup import StartupOptions, prepare_state
from orch_manager.store.snapshot import read_snapshot
from orch_manager.store.store import Store
from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.upgrade import conversions, converter, gate
from orch_manager.upgrade.gate import is_paused
from orch_model.compatibility import SCHEMA_VERSION, reads_schema
from orch_model.labels import UPGRADE_REVIEWED_LABEL
from orch_model.volumes.copies import keep_refusal
from orch_proto import control_pb2 as control
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.objects_pb2 import CHANGE_ACTION_CREATE, Cluster, Config, Node
from orch_proto.raft_pb2 import RaftJoinRequest
from orch_proto.raft_pb2_grpc import RaftStub
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN, NODE_ROLE_MANAGER, NODE_ROLE_WORKER
from orch_proto.types_pb2 import OBJECT_KIND_SECRET, VOLUME_COPY_STATE_LEFT_BEHIND, VolumeCopyState
from orch_proto.version import VERSION
from orch_rpc.channels import is_listening, unix_channel
from orch_rpc.errors import from_status, rpc_errors
from orch_rpc.identity import IdentitySource
from orch_rpc.method_access import METHODS, ServedBy
from orch_rpc.tls import joining_channel, manager_channel
from orch_rpc.tokens import JoinToken
from support.manager.manager_cluster import managers, raises_with, write
from support.rpc.real_manager import FIRST_MANAGER, RealManager, _initial_state


@asynccontextmanager
async def halfway(directory: Path) -> AsyncIterator[tuple[RealManager, Store, orch.Client]]:
    """Runs a leader on state of schema 1, in which the node "old" is a manager with 0.1.0 that does not answer."""
    files, stop = RealManager(directory), asyncio.Event()
    files.identities.save(files.trust.identity)
    initial = _initial_state(files.trust, files.address)
    initial.changes[0].object.cluster.schema_version = 1
    old = initial.changes.add(action=CHANGE_ACTION_CREATE).object.node
    old.id = old.description.hostname = "old"
    old.role, old.description.engine.version = NODE_ROLE_MANAGER, "0.1.0"
    (directory / "first").write_bytes(initial.SerializeToString())
    startup = StartupOptions(directory / "state", FIRST_MANAGER, str(files.address), directory / "first")
    prepared = await prepare_state(startup, None)
    options = ManagerOptions(
        directory,
        directory / "audit",
        FIRST_MANAGER,
        VERSION,
        initial_objects=prepared.initial_objects,
        listen_address=files.address,
        identity=IdentitySource(files.identities, print),
    )
    manager = Manager(options, prepared.make_engine)
    running = asyncio.create_task(manager.run(stop))
    try:
        while not running.done() and not is_listening(files.socket):
            await asyncio.wait([running], timeout=0.01)
        async with orch.connect(f"unix://{files.socket}") as client:
            yield files, manager.store, client
    finally:
        stop.set()
        await running


async def change(files: RealManager) -> None:
    async with files.as_local() as (_, stub):
        await write(stub, "changed")


async def wait_converted(store: Store) -> None:
    async with asyncio.timeout(30):
        with store.watch(Cluster) as watch:
            while cluster_of(store).schema_version != SCHEMA_VERSION:
                await anext(watch)


def report_new_version(transaction: Transaction) -> None:
    node = transaction.edit(Node, "old")
    node.description.engine.version = VERSION
    transaction.update(node)


def mark(transaction: Transaction) -> None:
    transaction.create(Config(id="converted"))


def snapshot_version(store: Store) -> int:
    stream = io.BytesIO()
    store.snapshot()(stream)
    return read_snapshot(io.BytesIO(stream.getvalue()))[0].schema_version


def test_every_schema_has_its_conversions() -> None:
    """Otherwise the state of some release would stay paused for ever."""
    assert list(conversions.CONVERSIONS) == list(range(2, SCHEMA_VERSION + 1))
    assert reads_schema(VERSION)
    assert not reads_schema("0.1.9")


def test_reads_and_the_calls_of_nodes_are_never_paused() -> None:
    """Of the calls to nodes, only those that change something wait."""
    assert not any(
        is_paused(path, None, Cluster()) for path, each in METHODS.items() if each.served_by is ServedBy.HERE
    )
    path = "/orch.v1.Control/CallNodes"
    assert not is_paused(path, control.CallNodesRequest(call={"volume_list": {}}), Cluster())
    assert is_paused(path, control.CallNodesRequest(call={"volume_remove": {}}), Cluster())


@pytest.mark.parametrize("way_out", ["upgrade", "demote", "remove"])
def test_changes_wait_for_the_last_old_manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, way_out: str) -> None:
    """What repairs an upgrade works meanwhile, and snapshots keep the old version."""
    monkeypatch.setitem(conversions.CONVERSIONS, 2, [mark])

    async def scenario() -> None:
        async with halfway(tmp_path) as (files, store, client):
            with raises_with(orch.FailedPrecondition, "paused", "old (0.1.0)", "orch node upgrade"):
                await change(files)
            with raises_with(orch.FailedPrecondition, "paused"):
                async with files.as_local() as (_, stub):
                    await stub.TransferVolume(iter([control.TransferVolumeRequest()])).read()
            with raises_with(orch.FailedPrecondition, "paused"):
                await client.cluster.edit(lambda spec: spec.annotations.labels.update(a="b"))
            await client.cluster.edit(lambda spec: setattr(spec.dispatcher, "heartbeat_period_ms", 30_000))
            await client.nodes.edit("old", lambda spec: setattr(spec, "availability", NODE_AVAILABILITY_DRAIN))
            await client.cluster.unlock_key()
            assert (snapshot_version(store), store.all(Config)) == (1, [])

            if way_out == "upgrade":
                await store.update(report_new_version, reason="test")
            elif way_out == "remove":
                await client.nodes.remove("old", force=True)
            else:
                await client.nodes.edit("old", lambda spec: setattr(spec, "desired_role", NODE_ROLE_WORKER))
                await wait_converted(store)
                with raises_with(orch.FailedPrecondition, "it runs 0.1.0"):
                    await client.nodes.edit("old", lambda spec: setattr(spec, "desired_role", NODE_ROLE_MANAGER))
            await change(files)
            assert store.get(Config, "converted")
            assert snapshot_version(store) == SCHEMA_VERSION

    asyncio.run(scenario())


def test_a_failed_conversion_changes_nothing_and_is_retried(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The leader keeps running, and the refusal says where to look."""
    steps = [mark, lambda transaction: transaction.all(Config)[1]]
    monkeypatch.setitem(conversions.CONVERSIONS, 2, steps)
    monkeypatch.setattr(converter, "_RETRY_S", 0.05)

    async def scenario() -> None:
        async with halfway(tmp_path) as (files, store, _):
            await store.update(report_new_version, reason="test")
            monkeypatch.setattr(gate, "_CONVERSION_WAIT_S", 0.2)
            with raises_with(orch.FailedPrecondition, "upgrade.conversion_failed"):
                await change(files)
            assert (snapshot_version(store), store.all(Config)) == (1, [])
            steps.pop()
            await wait_converted(store)

    asyncio.run(scenario())


def test_an_old_host_joins_only_as_a_worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """0.1.0 sends no version. It is refused even if it has a manager's certificate."""
    monkeypatch.setattr(certificate_renewal, "VERSION", "")

    async def scenario() -> None:
        async with managers(tmp_path, 1) as cluster:
            leader, root = cluster.nodes[0], cluster.trust.root_ca
            with raises_with(orch.FailedPrecondition, "as a manager", "upgrade it first"):
                await cluster.join()
            token = JoinToken(root.certificate_digest, root.join_tokens.worker).to_text()
            await certificate_renewal.join(leader.address, token, hostname="worker")
            async with manager_channel(leader.address, cluster.trust.identity) as channel:
                with raises_with(orch.FailedPrecondition, "upgrade it first"), rpc_errors():
                    await RaftStub(channel).Join(RaftJoinRequest(node_id=leader.node_id, raft_id=1))

    asyncio.run(scenario())


def test_a_client_learns_that_its_version_does_not_fit(tmp_path: Path) -> None:
    """A call or a setting that was removed gets an error with the version to install. Strangers learn no version."""

    async def scenario() -> None:
        async with halfway(tmp_path) as (files, _, _), unix_channel(files.socket) as channel:
            with raises_with(orch.Unimplemented, "too old", VERSION), rpc_errors("call"):
                await channel.unary_unary("/orch.v1.Control/Removed")(b"")
            with raises_with(orch.InvalidArgument, "too old", VERSION), rpc_errors("call"):
                await channel.unary_unary("/orch.v1.Control/Get")(b"\xf8\x7f\x01")
            async with joining_channel(files.address, files.cluster.roots_pem) as anonymous:
                with pytest.raises(orch.Unimplemented) as caught, rpc_errors("call"):
                    await anonymous.unary_unary("/orch.v1.Control/Removed")(b"")
                assert VERSION not in str(caught.value)

    asyncio.run(scenario())


def test_an_old_client_is_refused_only_what_it_cannot_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """0.1.0 states no version, and crashes on a volume state that it does not know."""
    request, response = control.CallNodesRequest(call={"volume_list": {}}), control.CallNodesResponse()
    volume = response.answers.add().result.volume_list.volumes.add(name="data", state=VOLUME_COPY_STATE_LEFT_BEHIND)
    monkeypatch.setattr(ControlService, "CallNodes", AsyncMock(return_value=response))

    async def scenario() -> None:
        async with halfway(tmp_path) as (files, _, _), grpc.aio.insecure_channel(f"unix:{files.socket}") as old:
            assert await ControlStub(old).CallNodes(request) == response
            volume.state = VolumeCopyState.ValueType(volume.state + 1)
            with raises_with(orch.FailedPrecondition, "too old", VERSION), rpc_errors():
                await ControlStub(old).CallNodes(request)
            async with files.as_local() as (_, new):
                assert await new.CallNodes(request) == response

    asyncio.run(scenario())


def test_an_old_client_is_not_told_that_there_is_no_login(tmp_path: Path) -> None:
    """0.1.0 looks for logins among the secrets. Its commands for real secrets keep working."""
    listing = control.ListRequest(kind=OBJECT_KIND_SECRET, paged=True)

    async def scenario() -> None:
        async with (
            halfway(tmp_path) as (files, store, client),
            grpc.aio.insecure_channel(f"unix:{files.socket}") as channel,
        ):
            old = ControlStub(channel)
            await store.update(report_new_version, reason="test")
            await old.List(listing)
            await old.SetLogin(control.SetLoginRequest(login={"registry": "r.test", "identity_token": "token"}))
            with raises_with(orch.FailedPrecondition, "too old", VERSION), rpc_errors():
                await old.List(listing)
            with raises_with(orch.FailedPrecondition, "too old", VERSION), rpc_errors():
                await old.Remove(control.RemoveRequest(kind=OBJECT_KIND_SECRET, reference="login.r.test"))
            with pytest.raises(orch.NotFound), rpc_errors():
                await old.Remove(control.RemoveRequest(kind=OBJECT_KIND_SECRET, reference="other"))
            listing.brief = True
            await old.List(listing)
            assert await client.secrets.list() == []

    asyncio.run(scenario())


def test_an_old_client_learns_that_it_cannot_remove_a_kept_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The usual advice is the command that has just failed."""
    refusal = orch.FailedPrecondition("cannot remove it", *keep_refusal("data", "old", VOLUME_COPY_STATE_LEFT_BEHIND))
    monkeypatch.setattr(ControlService, "CallNodes", AsyncMock(side_effect=refusal))

    async def scenario() -> None:
        async with halfway(tmp_path) as (files, store, _), grpc.aio.insecure_channel(f"unix:{files.socket}") as old:
            await store.update(report_new_version, reason="test")
            with raises_with(orch.FailedPrecondition, "left behind", "too old", VERSION), rpc_errors():
                await ControlStub(old).CallNodes(control.CallNodesRequest(call={"volume_remove": {"name": "data"}}))

    asyncio.run(scenario())


def test_a_new_client_explains_a_call_that_an_old_manager_lacks() -> None:
    """0.1.0 answers only with gRPC's own words."""
    error = from_status(grpc.StatusCode.UNIMPLEMENTED, "Method not found!", doing="list the registry logins")
    assert "orch node upgrade" in error.advice


def test_only_users_with_a_team_keep_their_access(tmp_path: Path) -> None:
    """The others' pages are signed out: they would share the readers' feed. Only administrators are told."""
    prefixes = {"ci": "shop-", "all": "", "nested": "shop-eu"}

    def add_users(transaction: Transaction) -> None:
        cluster = transaction.edit(Cluster, cluster_of(transaction).id)
        for name, prefix in prefixes.items():
            cluster.users.add(name=name, role="deploy", team=prefix).certificates.add(not_after_unix_ms=2**60)
            session = cluster.page_sessions.add(user=name, role="deploy", team=prefix, ends_at_unix_ms=2**60)
            session.token_digest = hashlib.sha256(name.encode()).digest()
        transaction.update(cluster)

    async def scenario() -> None:
        async with halfway(tmp_path) as (_, store, client):

            async def info(name: str, role: orch.UserRole = orch.UserRole.DEPLOY) -> control.ClusterInfoResponse:
                return await client.for_page(orch.Principal(name, role, prefixes.get(name, ""))).cluster.info()

            async def signed_in() -> set[str]:
                return {each.session.user for each in await client.page.sessions(list(prefixes)) if not each.reason}

            async def reported() -> set[str]:
                return {each.name for each in await client.cluster.status() if each.key.startswith("cluster/upgrade/")}

            await store.update(add_users, reason="test")
            assert await signed_in() == {"ci", "nested"}
            assert not await reported()
            await store.update(report_new_version, reason="test")
            await wait_converted(store)
            assert await signed_in() == {"ci"}
            assert (await info("ci")).team == "shop"
            for name in ("all", "nested"):
                with raises_with(orch.PermissionDenied, f"orch cluster user add {name} --team"):
                    await info(name)
            assert await reported() == {"user all", "user nested"}
            assert not (await info("reader", orch.UserRole.READ)).upgrade_findings
            await client.cluster.edit(lambda spec: spec.annotations.labels.update({UPGRADE_REVIEWED_LABEL: "true"}))
            assert not await reported()

    asyncio.run(scenario())
