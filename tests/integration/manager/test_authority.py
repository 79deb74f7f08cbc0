"""The certificate authority of a real manager: joining, renewal, revocation and root CA rotation."""

import asyncio
import contextlib
import time
from pathlib import Path

import grpc
import grpc.aio
import pytest

from orch_agent.daemon import certificate_renewal as node_certificates
from orch_agent.daemon.certificate_renewal import CertificateRenewer, JoinResult
from orch_manager.ca import roots
from orch_manager.ca.revocation import revoke_node
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState, Transaction
from orch_proto import ca_pb2 as ca
from orch_proto import control_pb2 as control
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.dispatcher_pb2 import AgentMessage, FetchImageRequest, ManagerMessage, RelayHello, RelayUp, SessionOpen
from orch_proto.dispatcher_pb2_grpc import DispatcherStub, RelayStub
from orch_proto.objects_pb2 import Cluster, Node, NodeState
from orch_proto.types_pb2 import ObjectKind
from orch_rpc import certificates
from orch_rpc.addresses import Address
from orch_rpc.certificates import CertificateRole
from orch_rpc.channels import tls_channel
from orch_rpc.errors import (
    FailedPrecondition,
    Internal,
    NotFound,
    OrchError,
    PermissionDenied,
    Unauthenticated,
    Unavailable,
    rpc_errors,
)
from orch_rpc.identity import Identity, IdentitySource, IdentityStore
from orch_rpc.tls import joining_channel, manager_channel
from orch_rpc.tokens import parse_token
from support.rpc.real_manager import FIRST_MANAGER, RealManager, with_manager
from support.rpc.servers import DAY_MS, TestCluster, serving, store_with

pytestmark = pytest.mark.slow


async def join(manager: RealManager, token: str, hostname: str = "two", previous: Identity | None = None) -> JoinResult:
    return await node_certificates.join(manager.address, token, hostname=hostname, previous=previous)


async def nodes(manager: RealManager) -> dict[str, control.Object]:
    async with manager.as_local() as (_, api):
        listed = await api.List(control.ListRequest(kind=ObjectKind.OBJECT_KIND_NODE))
        return {item.node.id: item.node for item in listed.objects}


async def attach(identity: Identity, manager: RealManager, node_id: str) -> ManagerMessage:
    """Opens an agent session as the given node and returns the first response.

    It retries like a real agent, because gRPC reports INTERNAL if a call is denied before its first message is sent.
    """
    for _ in range(10):
        with contextlib.suppress(Internal):
            return await attach_once(identity, manager, node_id)
    raise AssertionError("the manager gave no reason in ten attempts")


async def attach_once(identity: Identity, manager: RealManager, node_id: str) -> ManagerMessage:
    async with manager_channel(manager.address, identity) as channel:
        stream = DispatcherStub(channel).Attach()
        with rpc_errors("attach"):
            await stream.write(AgentMessage(open=SessionOpen(node_id=node_id)))
            response = await stream.read()
            assert isinstance(response, ManagerMessage)
            return response


# ---- joining ---------------------------------------------------------------------------------------


def test_the_token_determines_the_role(tmp_path: Path) -> None:
    """Each token creates a node with its role, and the token's secret is never logged."""

    async def scenario(manager: RealManager) -> None:
        tokens = await manager.tokens()
        worker = await join(manager, tokens.worker)
        assert (worker.identity.role, worker.identity.cluster_id) == (CertificateRole.WORKER, "cluster1")
        assert worker.managers == (str(manager.address),)
        other = await join(manager, tokens.manager, "three")
        assert other.identity.role is CertificateRole.MANAGER
        known = await nodes(manager)
        assert known[worker.identity.name].description.hostname == "two"
        assert set(known) == {FIRST_MANAGER, worker.identity.name, other.identity.name}
        log = manager.log.read_text()
        for token in (tokens.worker, tokens.manager):
            assert parse_token(token).secret not in log
        assert 'caller=anonymous action="join two with a token" method=CA/IssueNodeCertificate' in log

    with_manager(tmp_path, scenario)


def test_a_retried_join_creates_one_node(tmp_path: Path) -> None:
    """Retrying a join request after a lost response returns the same node."""

    async def scenario(manager: RealManager) -> None:
        token = (await manager.tokens()).worker
        request = ca.IssueNodeCertificateRequest(
            csr_pem=certificates.new_request(certificates.new_key()), token=token, hostname="two"
        )
        async with joining_channel(manager.address, manager.cluster.roots_pem) as channel:
            authority = node_certificates.CAStub(channel)
            first = await authority.IssueNodeCertificate(request)
            second = await authority.IssueNodeCertificate(request)
        assert first.node_id == second.node_id
        assert len(await nodes(manager)) == 2

    with_manager(tmp_path, scenario)


def test_a_shorter_lifetime_does_not_shorten_a_revocation() -> None:
    """A removed node stays revoked until its longest-lived certificate has expired, not just its latest."""
    trust, request = TestCluster().authority, certificates.new_request(certificates.new_key())
    cluster, node = (
        Cluster(id="c", root_ca={"certificate_pem": trust.certificate_pem, "key_pem": trust.key_pem}),
        Node(id="n"),
    )
    now_ms = int(time.time() * 1000)
    for days in (90, 1):
        cluster.spec.ca.node_certificate_lifetime_ms = days * DAY_MS
        node.certificate.CopyFrom(roots.issue_to_node(cluster, node, request, now_ms))
    state = State()
    state.put(cluster)
    revoke_node(transaction := Transaction(PendingState(state), now_ms + 2 * DAY_MS), node)
    assert [each.not_after_unix_ms > now_ms + 89 * DAY_MS for each in transaction.all(Cluster)[0].removed_nodes] == [
        True
    ]


def test_a_rotated_token_is_rejected(tmp_path: Path) -> None:
    """Rotation replaces one role's token and keeps the other. The error for the old token explains this."""

    async def scenario(manager: RealManager) -> None:
        before = await manager.tokens()
        after = await manager.tokens(rotate_worker=True)
        assert after.manager == before.manager
        with pytest.raises(Unauthenticated) as caught:
            await join(manager, before.worker)
        assert caught.value.what == "cannot let the node join"
        assert "it was rotated since it was printed" in caught.value.why
        assert "orch cluster token worker" in caught.value.advice
        assert (await join(manager, after.worker)).identity.role is CertificateRole.WORKER

    with_manager(tmp_path, scenario)


def test_a_token_is_never_sent_to_the_wrong_cluster(tmp_path: Path) -> None:
    """A joining node verifies the root against the token's digest before it sends the secret."""

    async def scenario(manager: RealManager) -> None:
        foreign = RealManager(tmp_path / "foreign").trust.worker_token
        with pytest.raises((Unauthenticated, NotFound), match="another cluster"):
            await join(manager, foreign)
        assert "IssueNodeCertificate" not in manager.log.read_text()

    with_manager(tmp_path, scenario)


def test_a_join_survives_the_renewal_of_the_manager(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The manager may get a new certificate between the two connections that fetch the root."""

    async def scenario(manager: RealManager) -> None:
        token = (await manager.tokens()).worker
        renewals = [manager.cluster.manager(FIRST_MANAGER)]

        def renew_and_connect(address: Address, roots_pem: bytes) -> grpc.aio.Channel:
            if renewals:
                manager.identities.save(renewals.pop())
            return joining_channel(address, roots_pem)

        monkeypatch.setattr("orch_rpc.tls.joining_channel", renew_and_connect)
        assert (await join(manager, token)).identity.role is CertificateRole.WORKER
        assert not renewals

    with_manager(tmp_path, scenario)


def test_the_join_port_serves_only_join_calls(tmp_path: Path) -> None:
    """An anonymous caller can only fetch the root and, with a token, request a certificate."""

    async def scenario(manager: RealManager) -> None:
        async with joining_channel(manager.address, manager.cluster.roots_pem) as channel:
            with pytest.raises(OrchError, match="Method not found") as caught, rpc_errors("list"):
                await ControlStub(channel).List(control.ListRequest(kind=ObjectKind.OBJECT_KIND_NODE))
            assert caught.value.code.name == "UNIMPLEMENTED"
            authority = node_certificates.CAStub(channel)
            with pytest.raises(PermissionDenied, match="anonymous may not do this"), rpc_errors("ask"):
                await authority.JoinTokens(ca.JoinTokensRequest())
            csr = certificates.new_request(certificates.new_key())
            with pytest.raises(Unauthenticated, match="neither a node certificate nor a token"), rpc_errors("ask"):
                await authority.IssueNodeCertificate(ca.IssueNodeCertificateRequest(csr_pem=csr))

    with_manager(tmp_path, scenario)


def test_joining_an_unreachable_address_fails_with_advice() -> None:
    """The error for a wrong address says what to check."""
    manager = RealManager(Path("/nonexistent"))
    with pytest.raises(Unavailable, match=r"Connection refused; check the address and the firewall"):
        asyncio.run(join(manager, manager.trust.worker_token))


# ---- handshake failures ----------------------------------------------------------------------------


def unchecked_channel(manager: RealManager, *credentials: bytes | None) -> grpc.aio.Channel:
    """Returns a channel that skips the client-side check of its own certificate."""
    return tls_channel(manager.address, grpc.ssl_channel_credentials(*credentials))


async def connection_error(channel: grpc.aio.Channel) -> Unavailable:
    """Makes a call that must fail to connect, and returns the error."""
    async with channel:
        with pytest.raises(Unavailable) as caught, rpc_errors("list the nodes"):
            await ControlStub(channel).List(control.ListRequest(kind=ObjectKind.OBJECT_KIND_NODE), timeout=20)
    assert caught.value.what == "cannot list the nodes"
    return caught.value


def test_invalid_certificates_are_rejected_with_advice(tmp_path: Path) -> None:
    """Missing, expired and foreign certificates are rejected with advice."""

    async def scenario(manager: RealManager) -> None:
        closed = (
            "the manager closed the connection: it rejects certificates that have expired or belong to another cluster"
        )
        roots = manager.cluster.roots_pem
        assert (await connection_error(unchecked_channel(manager, roots, None, None))).why == closed
        expired = manager.cluster.expired_worker("worker1")
        with pytest.raises(Unauthenticated, match=r"its certificate expired on .* join again with a token"):
            manager_channel(manager.address, expired)
        assert (
            await connection_error(unchecked_channel(manager, roots, expired.key_pem, expired.certificate_pem))
        ).why == closed
        stranger = TestCluster("cluster2").worker()
        result = await connection_error(unchecked_channel(manager, roots, stranger.key_pem, stranger.certificate_pem))
        assert result.why == closed
        assert result.advice.endswith("join again, or ask an admin for a new one")
        result = await connection_error(manager_channel(manager.address, stranger))
        assert result.why == "the manager's certificate belongs to another cluster, or the root CA was rotated"

    with_manager(tmp_path, scenario)


def test_a_worker_cannot_pose_as_a_manager(tmp_path: Path) -> None:
    """Clients reject a server with a worker certificate, even though the cluster's root signed it."""

    async def scenario() -> None:
        cluster = TestCluster()
        source = IdentitySource(store_with(tmp_path, cluster.worker()))
        async with serving(source) as address:
            result = await connection_error(manager_channel(address, cluster.worker("worker2")))
        assert result.why == "the server is not an orch manager"

    asyncio.run(scenario())


# ---- restrictions on workers -----------------------------------------------------------------------


def test_a_worker_cannot_act_as_another_node(tmp_path: Path) -> None:
    """A worker cannot attach, relay, fetch images or query certificates as another node, or read any object."""

    async def scenario(manager: RealManager) -> None:
        tokens = await manager.tokens()
        mine = (await join(manager, tokens.worker, "two")).identity
        other = (await join(manager, tokens.worker, "three")).identity
        assert (await attach(mine, manager, mine.name)).WhichOneof("message") == "opened"
        with pytest.raises(PermissionDenied) as caught:
            await attach(mine, manager, other.name)
        assert caught.value.what == f"cannot act as node {other.name}"
        assert f"the certificate belongs to worker {mine.name}" in caught.value.why
        async with manager_channel(manager.address, mine) as channel:
            relay = RelayStub(channel).Open()
            await relay.write(RelayUp(hello=RelayHello(relay_id="r", node_id=other.name)))
            with pytest.raises(PermissionDenied, match="may only act for itself"), rpc_errors("relay"):
                await relay.read()
            image = FetchImageRequest(node_id=other.name, reference="web:1", image_id=f"sha256:{'0' * 64}")
            with pytest.raises(PermissionDenied, match="may only act for itself"), rpc_errors("fetch"):
                await anext(aiter(RelayStub(channel).FetchImage(image)))
            image.node_id = mine.name
            with pytest.raises(PermissionDenied, match="runs it"), rpc_errors("fetch"):
                await anext(aiter(RelayStub(channel).FetchImage(image)))
        async with manager.as_identity(mine) as (_, api):
            with pytest.raises(PermissionDenied, match=f"worker {mine.name} may not do this"), rpc_errors("list"):
                await api.List(control.ListRequest(kind=ObjectKind.OBJECT_KIND_SECRET))
            with pytest.raises(PermissionDenied), rpc_errors("get"):
                await api.Get(control.GetRequest(kind=ObjectKind.OBJECT_KIND_TASK, reference="x"))

    with_manager(tmp_path, scenario)


def test_responses_never_contain_cluster_keys(tmp_path: Path) -> None:
    """List, Get, Watch and ClusterInfo never reveal the root key or the token secrets, even to an admin."""

    async def scenario(manager: RealManager) -> None:
        async with manager.as_local() as (_, api):
            responses = [
                await api.List(control.ListRequest(kind=ObjectKind.OBJECT_KIND_CLUSTER)),
                await api.Get(control.GetRequest(kind=ObjectKind.OBJECT_KIND_CLUSTER)),
                await api.ClusterInfo(control.ClusterInfoRequest()),
            ]
            watch = api.Watch(control.WatchRequest(kinds=[ObjectKind.OBJECT_KIND_CLUSTER]))
            responses.append(await watch.read())
            watch.cancel()
        result = b"".join(response.SerializeToString() for response in responses)
        stored = manager.trust.root_ca
        assert stored.certificate_pem in result
        for secret in (stored.key_pem[60:120], stored.join_tokens.worker.encode(), stored.join_tokens.manager.encode()):
            assert secret not in result

    with_manager(tmp_path, scenario)


# ---- renewing --------------------------------------------------------------------------------------


def test_renewal_keeps_the_name_and_role(tmp_path: Path) -> None:
    """A renewed certificate has a new key, but the same name and role."""

    async def scenario(manager: RealManager) -> None:
        before = (await join(manager, (await manager.tokens()).worker)).identity
        after = await node_certificates.renew(manager.address, before)
        assert (after.name, after.role) == (before.name, CertificateRole.WORKER)
        assert after.key_pem != before.key_pem

    with_manager(tmp_path, scenario)


def test_an_expired_node_joins_again_with_its_id(tmp_path: Path) -> None:
    """A node keeps its ID with a token and its old key. Presenting another node's certificate is not enough."""

    async def scenario(manager: RealManager) -> None:
        token = (await manager.tokens()).worker
        first = (await join(manager, token)).identity
        expired = manager.cluster.worker(first.name, lifetime_ms=DAY_MS, age_ms=3 * DAY_MS)
        assert (await join(manager, token, previous=expired)).identity.name == first.name
        thief_key = certificates.new_key()
        request = ca.IssueNodeCertificateRequest(
            csr_pem=certificates.new_request(thief_key),
            token=token,
            previous_certificate_pem=first.certificate_pem,
            hostname="thief",
        )
        async with joining_channel(manager.address, manager.cluster.roots_pem) as channel:
            response = await node_certificates.CAStub(channel).IssueNodeCertificate(request)
        assert response.node_id != first.name

    with_manager(tmp_path, scenario)


def test_a_removed_node_cannot_come_back_with_its_certificate(tmp_path: Path) -> None:
    """A removed node can neither attach nor renew, even though its certificate has not expired."""

    async def scenario(manager: RealManager) -> None:
        identity = (await join(manager, (await manager.tokens()).worker)).identity
        request = control.RemoveRequest(kind=ObjectKind.OBJECT_KIND_NODE, reference=identity.name, force=True)
        deadline = time.monotonic() + 35
        removed = False
        while not removed and time.monotonic() < deadline:
            try:
                async with manager.as_local() as (_, api):
                    await api.Remove(request)
                removed = True
            except FailedPrecondition:
                # The node must first miss enough heartbeats to be marked as down.
                await asyncio.sleep(0.2)
        assert removed
        for work in (attach(identity, manager, identity.name), node_certificates.renew(manager.address, identity)):
            with pytest.raises(Unauthenticated, match=f"node {identity.name} was removed from the cluster"):
                await work

    with_manager(tmp_path, scenario)


# ---- root CA rotation ------------------------------------------------------------------------------


def test_root_rotation_causes_no_downtime(tmp_path: Path) -> None:
    """Nodes can connect throughout a rotation. Afterwards, the old root and the old tokens are no longer trusted."""

    async def scenario(manager: RealManager) -> None:
        old_tokens = await manager.tokens()
        directory = tmp_path / "worker"
        directory.mkdir()
        store = IdentityStore(directory)
        store.save((await join(manager, old_tokens.worker)).identity)
        before = store.load()
        assert before is not None

        async def ignore(_identity: Identity) -> None:
            """Ignores the renewal, since no role changes in this test."""

        renewers = {
            name: CertificateRenewer(identities, lambda: (str(manager.address),))
            for name, identities in ((before.name, store), (FIRST_MANAGER, manager.identities))
        }
        running = [asyncio.create_task(renewer.run(ignore)) for renewer in renewers.values()]
        async with manager.as_local() as (authority, _):
            status = await authority.RotateRoot(ca.RotateRootRequest())
            assert (status.phase, status.nodes_done) == (ca.ROOT_PHASE_RENEWING, 0)
            with pytest.raises(OrchError, match="a rotation is under way"), rpc_errors("rotate"):
                await authority.RotateRoot(ca.RotateRootRequest())
        # A worker that trusts only the old root can connect to a manager with a certificate from the new one.
        renewers[FIRST_MANAGER].renew_now()
        deadline = time.monotonic() + 30
        while (status := await manager.root_status()).nodes_done < 1:
            assert time.monotonic() < deadline
            await asyncio.sleep(0.02)
        assert (await attach(before, manager, before.name)).WhichOneof("message") == "opened"
        joined = await join(manager, old_tokens.worker, "late")
        assert (await attach(joined.identity, manager, joined.identity.name)).WhichOneof("message") == "opened"
        late_directory = tmp_path / "late"
        late_directory.mkdir()
        late = IdentityStore(late_directory)
        late.save(joined.identity)
        renewers["late"] = CertificateRenewer(late, lambda: (str(manager.address),))
        running.append(asyncio.create_task(renewers["late"].run(ignore)))
        while (status := await manager.root_status()).phase != ca.ROOT_PHASE_STEADY:
            assert time.monotonic() < deadline, status
            for renewer in renewers.values():
                renewer.renew_now()
            await asyncio.sleep(0.1)
        # The manager counts a certificate when it issues it. The node saves it slightly later.
        expected_roots = certificates.bundle_digest(status.roots_pem)
        while (after := store.load()) is None or certificates.bundle_digest(after.roots_pem) != expected_roots:
            assert time.monotonic() < deadline, "the worker still trusts the old root"
            await asyncio.sleep(0.02)
        for task in running:
            task.cancel()
        await asyncio.gather(*running, return_exceptions=True)
        assert after.facts.issuer_key_id != before.facts.issuer_key_id
        assert (await attach(after, manager, after.name)).WhichOneof("message") == "opened"
        with pytest.raises(OrchError, match="another cluster, or predates the current root"):
            await join(manager, old_tokens.worker)
        fresh = await manager.tokens()
        assert parse_token(fresh.worker).secret != parse_token(old_tokens.worker).secret
        assert parse_token(fresh.manager).secret != parse_token(old_tokens.manager).secret
        assert (await join(manager, fresh.worker, "new")).identity.role is CertificateRole.WORKER
        result = await nodes(manager)
        assert result[after.name].status.state != NodeState.NODE_STATE_DOWN

    with_manager(tmp_path, scenario)


# ---- users -----------------------------------------------------------------------------------------


def test_user_certificates_enforce_their_role(tmp_path: Path) -> None:
    """A reader cannot write, a team member can change only the team's objects, and invalid requests are rejected."""

    async def scenario(manager: RealManager) -> None:
        async def user(name: str, **fields: object) -> Identity:
            key = certificates.new_key()
            async with manager.as_local() as (authority, _):
                request = ca.IssueUserCertificateRequest(csr_pem=certificates.new_request(key), user=name, **fields)  # type: ignore[arg-type]
                issued = await authority.IssueUserCertificate(request)
            return Identity(issued.certificate_pem, key, issued.root_pem)

        reader = await user("rita", role=ca.USER_ROLE_READ)
        async with manager.as_identity(reader) as (_, api):
            assert (await api.List(control.ListRequest(kind=ObjectKind.OBJECT_KIND_NODE))).objects
            with pytest.raises(PermissionDenied, match=r"user rita \(read\) may not do this"), rpc_errors("deploy"):
                await api.RemoveStack(control.RemoveStackRequest(name="shop"))
        await manager.add_team("shop")
        team_member = await user("dave", role=ca.USER_ROLE_DEPLOY, team="shop")
        async with manager.as_identity(team_member) as (_, api):
            request = control.CreateRequest()
            request.spec.secret.annotations.name = "shop_key"
            request.spec.secret.data = b"x"
            assert (await api.Create(request)).object.secret.id
            request.spec.secret.annotations.name = "blog_key"
            with pytest.raises(PermissionDenied, match="does not belong to team shop"), rpc_errors("create"):
                await api.Create(request)
            with pytest.raises(PermissionDenied, match=r"user dave \(deploy, team shop\)"), rpc_errors("token"):
                async with manager.as_identity(team_member) as (authority, _):
                    await authority.JoinTokens(ca.JoinTokensRequest())
        for fields, why in (
            ({"role": ca.USER_ROLE_UNSPECIFIED}, "it needs a role"),
            ({"role": ca.USER_ROLE_READ, "team": "shop"}, "only a user with the role deploy"),
            ({"role": ca.USER_ROLE_DEPLOY}, "must belong to a team"),
            ({"role": ca.USER_ROLE_DEPLOY, "team": "shop-"}, "there is no team shop-"),
            ({"role": ca.USER_ROLE_ADMIN, "lifetime_ms": 900 * DAY_MS}, "at most 366d"),
        ):
            with pytest.raises(OrchError, match=why):
                await user("eve", **fields)
        with pytest.raises(OrchError, match="1 to 63 valid characters"):
            await user("a/../b", role=ca.USER_ROLE_READ)

    with_manager(tmp_path, scenario)
