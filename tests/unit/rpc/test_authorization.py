"""Authorization over real mutual TLS connections."""

import json
from pathlib import Path
from typing import Any

import pytest
from tools import access_page

from orch_proto import ca_pb2 as ca
from orch_proto import control_pb2 as control
from orch_proto.node_pb2 import ImageRemoveCall, NodeCall, VolumeListCall
from orch_proto.types_pb2 import ObjectKind
from orch_rpc.caller_categories import Callers
from orch_rpc.callers import FORWARDED_CALLER_KEY, LOCAL, Caller, CallerKind, UserRole, act_as
from orch_rpc.certificates import CertificateRole
from orch_rpc.errors import PermissionDenied, Unauthenticated, Unavailable
from orch_rpc.method_access import METHODS
from support.rpc import contract
from support.rpc.authorization_harness import AuthorizationHarness, with_harness
from support.rpc.servers import TestCluster


def test_every_rpc_method_is_in_the_table() -> None:
    """The access table lists exactly the methods that the protocol defines."""
    ours = {path for path in METHODS if path.startswith("/orch.v1.")}
    assert ours == set(contract.methods())


@pytest.mark.slow
def test_each_kind_of_caller_may_call_exactly_what_the_table_says(tmp_path: Path) -> None:
    """Over TLS and the Unix socket, every method allows the callers in the table and denies all others."""

    async def scenario(harness: AuthorizationHarness) -> None:
        for path in contract.methods():
            rule = METHODS[path]
            for who in (*harness.identities, Callers.LOCAL):
                allowed = rule.callers
                if rule.variants is not None:
                    empty = contract.message_factory.GetMessageClass(contract.methods()[path].input_type)()
                    allowed &= rule.variants(empty)
                expected = "OK" if who & allowed else "PERMISSION_DENIED"
                assert await harness.status_of(who, path) == expected, (path, who)

    with_harness(tmp_path, scenario)


@pytest.mark.parametrize(
    ("path", "who"),
    [
        ("/orch.v1.Control/List", Callers.WORKER),
        ("/orch.v1.Control/Get", Callers.WORKER),
        ("/orch.v1.Control/Watch", Callers.WORKER),
        ("/orch.v1.Raft/Stream", Callers.WORKER),
        ("/orch.v1.Raft/Snapshot", Callers.ADMIN),
        ("/orch.v1.Control/ApplyStack", Callers.READ),
        ("/orch.v1.Control/Exec", Callers.READ),
        ("/orch.v1.Control/Backup", Callers.DEPLOY),
        ("/orch.v1.Control/SetTeam", Callers.DEPLOY),
        ("/orch.v1.Control/RemoveTeam", Callers.DEPLOY),
        ("/orch.v1.Control/SetLogin", Callers.DEPLOY),
        ("/orch.v1.Control/SetDnsZone", Callers.DEPLOY),
        ("/orch.v1.Control/RemoveDnsZone", Callers.DEPLOY),
        ("/orch.v1.Control/SetExternalAccount", Callers.DEPLOY),
        ("/orch.v1.CA/JoinTokens", Callers.DEPLOY),
        ("/orch.v1.CA/IssueUserCertificate", Callers.DEPLOY),
        ("/orch.v1.CA/RotateRoot", Callers.MANAGER),
        ("/orch.v1.Dispatcher/Attach", Callers.ADMIN),
        ("/orch.v1.Daemon/Shutdown", Callers.ADMIN),
    ],
)
def test_the_table_denies_sensitive_methods(path: str, who: Callers) -> None:
    """Each kind of caller is kept to its methods.

    Workers cannot read objects, readers cannot write, team members cannot grant access, and only managers use Raft.
    """
    assert not who & METHODS[path].callers


def test_access_can_depend_on_the_request(tmp_path: Path) -> None:
    """A team member may update services but not nodes. A reader may query nodes but not change them."""

    async def scenario(harness: AuthorizationHarness) -> None:
        def update(kind: ObjectKind.ValueType) -> control.UpdateRequest:
            return control.UpdateRequest(kind=kind, id="x")

        path = "/orch.v1.Control/Update"
        assert await harness.status_of(Callers.DEPLOY, path, update(ObjectKind.OBJECT_KIND_SERVICE)) == "OK"
        assert await harness.status_of(Callers.DEPLOY, path, update(ObjectKind.OBJECT_KIND_NODE)) == "PERMISSION_DENIED"
        assert await harness.status_of(Callers.ADMIN, path, update(ObjectKind.OBJECT_KIND_NODE)) == "OK"
        path = "/orch.v1.Control/CallNodes"
        asks = control.CallNodesRequest(call=NodeCall(volume_list=VolumeListCall()))
        removes = control.CallNodesRequest(call=NodeCall(image_remove=ImageRemoveCall()))
        assert await harness.status_of(Callers.READ, path, asks) == "OK"
        assert await harness.status_of(Callers.READ, path, removes) == "PERMISSION_DENIED"
        assert await harness.status_of(Callers.DEPLOY, path, removes) == "PERMISSION_DENIED"
        assert await harness.status_of(Callers.ADMIN, path, removes) == "OK"

    with_harness(tmp_path, scenario)


def test_a_denial_names_the_caller_and_the_allowed_roles(tmp_path: Path) -> None:
    """A denial names the caller, its role and the allowed callers."""

    async def scenario(harness: AuthorizationHarness) -> None:
        with pytest.raises(PermissionDenied) as caught:
            await harness.call(Callers.READ, "/orch.v1.Control/ApplyStack")
        assert str(caught.value) == (
            "permission denied: user rita (read) may not do this; "
            "allowed callers: users with the admin role, users with the deploy role, root on a manager's host"
        )

    with_harness(tmp_path, scenario)


def test_a_removed_node_is_denied(tmp_path: Path) -> None:
    """Removing a node revokes its certificate."""

    async def scenario(harness: AuthorizationHarness) -> None:
        assert await harness.status_of(Callers.WORKER, "/orch.v1.Dispatcher/Attach") == "OK"
        harness.removed.add("worker1")
        with pytest.raises(Unauthenticated, match="node worker1 was removed from the cluster"):
            await harness.call(Callers.WORKER, "/orch.v1.Dispatcher/Attach")

    with_harness(tmp_path, scenario)


def test_a_demoted_manager_cannot_read_or_forward(tmp_path: Path) -> None:
    """A demoted node can no longer read or forward calls with its old manager certificate."""

    async def scenario(harness: AuthorizationHarness) -> None:
        harness.demoted.add("manager2")
        with pytest.raises(Unavailable, match="node manager2 is no longer a manager; try another manager"):
            await harness.call(Callers.MANAGER, "/orch.v1.Control/ApplyStack", metadata=LOCAL.to_metadata())
        assert await harness.status_of(Callers.MANAGER, "/orch.v1.Control/List") == "UNAVAILABLE"
        assert await harness.status_of(Callers.MANAGER, "/orch.v1.Raft/Stream") == "OK", (
            "consensus knows its own members"
        )

    with_harness(tmp_path, scenario)


def test_a_foreign_cluster_id_is_rejected_despite_the_same_root(tmp_path: Path) -> None:
    """The cluster ID in a certificate is checked in addition to its signature."""

    async def scenario(harness: AuthorizationHarness) -> None:
        twin = TestCluster("cluster2", harness.cluster.authority).worker()
        with pytest.raises(
            Unauthenticated, match="its certificate belongs to cluster cluster2, but this is cluster cluster1"
        ):
            await harness.call(twin, "/orch.v1.Dispatcher/Attach")

    with_harness(tmp_path, scenario)


# ---- forwarded calls -------------------------------------------------------------------------------


def forwarded_metadata(**changes: Any) -> Any:
    """Returns the metadata of a call forwarded for a reader, with some fields overridden."""
    ((_, value),) = Caller(CallerKind.USER, "rita", "cluster1", UserRole.READ).to_metadata()
    return ((FORWARDED_CALLER_KEY, json.dumps({**json.loads(value), **changes}).encode()),)


def test_a_forwarded_call_is_authorized_as_its_original_caller(tmp_path: Path) -> None:
    """A forwarded write is denied for a reader and allowed for a local admin. Both are audited."""

    async def scenario(harness: AuthorizationHarness) -> None:
        path = "/orch.v1.Control/ApplyStack"
        assert await harness.status_of(Callers.MANAGER, path) == "PERMISSION_DENIED", (
            "a manager deploys nothing on its own"
        )
        assert await harness.status_of(Callers.MANAGER, path, metadata=forwarded_metadata()) == "PERMISSION_DENIED"
        assert await harness.status_of(Callers.MANAGER, path, metadata=LOCAL.to_metadata()) == "OK"
        last = harness.entries[-1]
        assert (last.caller.kind, last.caller.forwarded_by) == (CallerKind.LOCAL, "manager2")
        assert str(harness.entries[-2].caller) == "user rita (read)"

    with_harness(tmp_path, scenario)


@pytest.mark.parametrize("who", [Callers.WORKER, Callers.ADMIN, Callers.LOCAL])
def test_only_managers_can_forward_calls(tmp_path: Path, who: Callers) -> None:
    """Forwarding metadata from anyone but a manager is denied, even from an admin or the local socket."""

    async def scenario(harness: AuthorizationHarness) -> None:
        metadata = LOCAL.to_metadata()
        assert await harness.status_of(who, "/orch.v1.Control/List", metadata=metadata) == "PERMISSION_DENIED"

    with_harness(tmp_path, scenario)


@pytest.mark.parametrize(
    "metadata",
    [
        forwarded_metadata(kind="god"),
        forwarded_metadata(role=""),
        forwarded_metadata(role="owner"),
        forwarded_metadata(kind="local"),
        ((FORWARDED_CALLER_KEY, b"{}"),),
        ((FORWARDED_CALLER_KEY, b"\xff"),),
        ((FORWARDED_CALLER_KEY, b"x" * 5000),),
        (*forwarded_metadata(), *forwarded_metadata()),
    ],
)
def test_invalid_forwarding_metadata_is_denied(tmp_path: Path, metadata: Any) -> None:
    """Invalid forwarding metadata denies the call. It never falls back to the manager's own permissions."""

    async def scenario(harness: AuthorizationHarness) -> None:
        assert (
            await harness.status_of(Callers.MANAGER, "/orch.v1.Control/List", metadata=metadata) == "PERMISSION_DENIED"
        )

    with_harness(tmp_path, scenario)


# ---- limits and the audit log ----------------------------------------------------------------------


def test_every_call_of_a_team_member_is_checked(tmp_path: Path) -> None:
    """Reads and writes of a team member are checked against the team."""

    async def scenario(harness: AuthorizationHarness) -> None:
        path = "/orch.v1.Control/RemoveStack"
        assert await harness.status_of(Callers.DEPLOY, path, control.RemoveStackRequest(name="shop-web")) == "OK"
        assert (
            await harness.status_of(Callers.DEPLOY, path, control.RemoveStackRequest(name="blog"))
            == "PERMISSION_DENIED"
        )
        assert await harness.status_of(Callers.DEPLOY, "/orch.v1.Control/List") == "OK"
        assert harness.scoped == [("Control/RemoveStack", "shop")] * 2 + [("Control/List", "shop")]

    with_harness(tmp_path, scenario)


def test_the_role_deploy_without_a_team_is_denied(tmp_path: Path) -> None:
    """Such a certificate may be older than teams. No scope check would apply to them."""

    async def scenario(harness: AuthorizationHarness) -> None:
        for who, metadata in (
            (harness.cluster.user("old", CertificateRole.USER_DEPLOY), ()),
            (Callers.MANAGER, forwarded_metadata(role="deploy")),
            (Callers.LOCAL, act_as("old", UserRole.DEPLOY)),
        ):
            with pytest.raises(PermissionDenied, match="must belong to a team"):
                await harness.call(who, "/orch.v1.Control/List", metadata=metadata)

    with_harness(tmp_path, scenario)


def test_writes_and_denials_are_audited(tmp_path: Path) -> None:
    """Audit entries have the caller, method, object and outcome, but no secrets. Allowed reads are not audited."""

    async def scenario(harness: AuthorizationHarness) -> None:
        spec = control.Spec()
        spec.secret.annotations.name = "db_password"
        spec.secret.data = b"hunter2"
        await harness.call(Callers.DEPLOY, "/orch.v1.Control/Create", control.CreateRequest(spec=spec))
        await harness.call(Callers.READ, "/orch.v1.Control/List")
        await harness.status_of(Callers.WORKER, "/orch.v1.Control/List")
        await harness.call(
            Callers.WORKER, "/orch.v1.CA/IssueNodeCertificate", ca.IssueNodeCertificateRequest(token="ORCHTKN-1-a-b")
        )
        records = [(str(entry.caller), entry.method, entry.action.text, entry.outcome) for entry in harness.entries]
        assert records == [
            ("user dave (deploy, team shop)", "Control/Create", "create secret db_password", "OK"),
            ("worker worker1", "Control/List", "list objects", "PERMISSION_DENIED"),
            ("worker worker1", "CA/IssueNodeCertificate", "join a node with a token", "OK"),
        ]
        assert "hunter2" not in str(harness.entries)
        assert "ORCHTKN" not in str(harness.entries)

    with_harness(tmp_path, scenario)


def test_the_access_page_is_up_to_date() -> None:
    """docs/internals/access.md is what the table generates."""
    assert access_page.PAGE.read_text(encoding="utf-8") == access_page.page()
