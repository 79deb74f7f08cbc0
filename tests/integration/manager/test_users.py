"""Adding, listing and removing users, and what a removal or a root CA rotation does to open connections."""

import asyncio
from pathlib import Path
from typing import Any

import grpc
import pytest

from orch_agent.daemon.certificate_renewal import join, renew
from orch_manager.ca import users
from orch_proto import ca_pb2 as ca
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.ca_pb2_grpc import CAStub
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.objects_pb2 import Cluster
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER
from orch_rpc.callers import LOCAL, UserRole, act_as
from orch_rpc.certificates import CertificateRole
from orch_rpc.errors import FailedPrecondition, ResourceExhausted, Unauthenticated, rpc_errors
from orch_rpc.identity import Identity
from orch_rpc.tls import manager_channel
from support.cli.fake_control import orch
from support.polling import until
from support.rpc.real_manager import FIRST_MANAGER, RealManager, with_manager
from support.rpc.servers import TestCluster


async def is_accepted(manager: RealManager, identity: Identity) -> bool:
    try:
        async with manager.as_identity(identity) as (authority, _):
            await authority.RootStatus(ca.RootStatusRequest())
    except Unauthenticated:
        return False
    return True


async def read_to_end(stream: Any) -> None:
    with rpc_errors("follow"):
        async for _ in stream:
            pass


async def user_command(manager: RealManager, *words: str) -> Any:
    return await orch("--host", f"unix://{manager.socket}", "user", *words)


@pytest.mark.slow
def test_removal_ends_all_certificates_of_a_name_for_good(tmp_path: Path) -> None:
    """Idle streams and connections end, a proxy's calls fail too, and adding the name again revives nothing."""

    async def scenario(manager: RealManager) -> None:
        first, second, other = [await manager.add_user(name, "read") for name in ("ci", "ci", "rita")]
        listed = await user_command(manager, "ls", "--format", "{{.Name}} {{.Role}} {{.Certificates}} {{.AddedBy}}")
        assert listed.out == "ci read 2 local\nrita read 1 local\n"
        async with manager_channel(manager.address, first) as channel:
            api = ControlStub(channel)
            events = asyncio.create_task(read_to_end(api.Events(control.EventsRequest(follow=True))))
            shown = await api.Get(control.GetRequest(kind=OBJECT_KIND_CLUSTER))
            assert not shown.object.cluster.users, "only admins see the users"
            removed = await user_command(manager, "rm", "nobody", "ci")
            assert (removed.status, removed.out) == (1, "ci\n")
            assert "cannot remove user nobody: there is no such user" in removed.err
            third = await manager.add_user("ci", "read")
            accepted = [await is_accepted(manager, each) for each in (first, second, third, other)]
            assert accepted == [False, False, True, True]
            with pytest.raises(Unauthenticated, match="revoked"):
                await events
            await until(lambda: channel.get_state() is not grpc.ChannelConnectivity.READY)
        refused = await user_command(manager, "renew", "ci", "--role", "admin", "-o", str(manager.log))
        assert "already exists" in refused.err
        assert await is_accepted(manager, third), "a failed command revokes nothing"
        proxied = act_as("ci", UserRole.READ, serial=second.facts.serial)
        async with manager.as_local() as (authority, _):
            with pytest.raises(Unauthenticated, match="revoked"), rpc_errors("call"):
                await authority.RootStatus(ca.RootStatusRequest(), metadata=proxied)

    with_manager(tmp_path, scenario)


def test_a_new_role_or_team_revokes_the_earlier_certificates() -> None:
    """A user has one role and one team, and the list has a limit."""
    cluster, issuer = Cluster(), TestCluster()
    for role, team, count in (("deploy", "blog", 1), ("deploy", "blog", 2), ("deploy", "shop", 1), ("read", "", 1)):
        issued = issuer.user("ci", CertificateRole(f"orch-user-{role}"), team=team).facts
        users.add_certificate(cluster, issued, "anna", 60_000)
        assert [(each.role, each.team, len(each.certificates)) for each in cluster.users] == [(role, team, count)]
    for _ in range(defaults.USER_CERTIFICATES - 1):
        users.add_certificate(cluster, issued, "anna", 60_000)
    with pytest.raises(ResourceExhausted, match="orch user rm"):
        users.add_certificate(cluster, issued, "anna", 60_000)


@pytest.mark.long
def test_an_expired_user_is_forgotten(tmp_path: Path) -> None:
    """Expiry ends an idle stream, and the user leaves the list."""

    async def scenario(manager: RealManager) -> None:
        await manager.add_user("rita", "read")
        async with manager.as_identity(await manager.add_user("brief", "read", lifetime_ms=4_000)) as (_, api):
            with pytest.raises(Unauthenticated, match="expired"):
                await read_to_end(api.Events(control.EventsRequest(follow=True)))
        while (await user_command(manager, "ls", "-q")).out != "rita\n":
            pass

    with_manager(tmp_path, scenario)


@pytest.mark.slow
def test_rotation_revokes_old_certificates_on_open_connections(tmp_path: Path) -> None:
    """Users and nodes of the old root are refused. A user who is added during the rotation stays valid."""

    async def scenario(manager: RealManager) -> None:
        old = await manager.add_user("old", "admin")
        forged = manager.cluster.manager("forged")  # as a former manager can, because it knows the CA key
        async with (
            manager_channel(manager.address, old) as user_channel,
            manager_channel(manager.address, forged) as node_channel,
        ):
            request = ca.JoinTokensRequest()
            calls = [
                lambda: CAStub(user_channel).JoinTokens(request),
                lambda: CAStub(node_channel).JoinTokens(request, metadata=LOCAL.to_metadata()),
            ]
            for call in calls:
                await call()
            await CAStub(user_channel).RotateRoot(ca.RotateRootRequest())
            new = await manager.add_user("new", "admin")
            identity = manager.trust.identity
            while (await manager.root_status()).phase != ca.ROOT_PHASE_STEADY:
                identity = await renew(manager.address, identity)
                manager.identities.save(identity)
            for call in calls:
                with pytest.raises(Unauthenticated, match="root CA rotation"), rpc_errors("call"):
                    await call()
        assert await is_accepted(manager, new)
        assert manager.identities.retired() == [manager.trust.identity]
        assert (await user_command(manager, "ls", "-q")).out == "new\n"
        assert "orch cluster ca --rotate" in (await user_command(manager, "rm", "new")).err

    with_manager(tmp_path, scenario)


@pytest.mark.long
def test_a_replaced_manager_cannot_rejoin_under_its_id(tmp_path: Path) -> None:
    """After a restore on another host, the host that made the backup has a certificate for the same node."""

    async def scenario(manager: RealManager) -> None:
        twin, token = manager.cluster.manager(FIRST_MANAGER), (await manager.tokens()).worker
        with pytest.raises(FailedPrecondition, match="has taken its place"):
            await join(manager.address, token, hostname="one", previous=twin)

    with_manager(tmp_path, scenario)
