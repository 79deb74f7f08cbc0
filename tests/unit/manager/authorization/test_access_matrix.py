"""Every kind of node call against every role and scope, and callers that lower their own rights."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from orch_manager.authorization.scope import TeamScope
from orch_manager.store.tables import State
from orch_model.nodes import READ_ONLY_CALLS
from orch_proto import control_pb2 as control
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.node_pb2 import NodeCall, RelayCall
from orch_rpc.caller_categories import Callers
from orch_rpc.callers import ACT_AS_KEY, LOCAL, Caller, CallerKind, UserRole, act_as
from orch_rpc.errors import PermissionDenied, rpc_errors
from orch_rpc.method_access import METHODS, Scope
from support.request_fields import request_types
from support.rpc.authorization_harness import AuthorizationHarness, with_harness

CONTROL = "/orch.v1.Control/"
#: Written out independently of the table, so that a new kind of call needs a decision here too.
FOR_TEAM_MEMBERS = {
    "image_build", "image_fetch", "image_import", "image_load", "image_pull", "image_resolve", "registry_check",
    "ports_probe", "volume_create", "volume_prune", "volume_remove",
}  # fmt: skip
FOR_ADMINS = {
    "image_prune", "image_remove", "image_push", "image_save", "image_tag", "network_examine",
    "ports_try",
}  # fmt: skip
EXPECTED = {
    **dict.fromkeys(READ_ONLY_CALLS, Callers.READERS),
    **dict.fromkeys(FOR_TEAM_MEMBERS, Callers.TEAM_MEMBERS),
    **dict.fromkeys(FOR_ADMINS, Callers.ADMINS),
    **dict.fromkeys(
        ("logs", "volume_read", "volume_write", "volume_mark_stale", "task_examine", "backup", "snapshot"),
        Callers.NOBODY,
    ),
}


def node_calls() -> Iterator[tuple[str, Any, Callers]]:
    """Yields the method, the request and who may send it, for each kind of call in the protocol."""
    for field in NodeCall.DESCRIPTOR.oneofs_by_name["call"].fields:
        request = control.CallNodesRequest()
        getattr(request.call, field.name).SetInParent()
        yield "CallNodes", request, EXPECTED[field.name]
    for field in RelayCall.DESCRIPTOR.oneofs_by_name["call"].fields:
        to_task, to_node = control.ExecRequest(), control.SendToNodeRequest()
        getattr(to_task.start.task_call, field.name).SetInParent()
        getattr(to_node.start.call, field.name).SetInParent()
        names_task = hasattr(getattr(to_node.start.call, field.name), "task_id")
        yield "Exec", to_task, Callers.TEAM_MEMBERS if names_task else Callers.NOBODY
        yield "SendToNode", to_node, Callers.NOBODY if names_task else EXPECTED[field.name]
    yield "CallNodes", control.CallNodesRequest(), Callers.NOBODY
    yield "SendToNode", control.SendToNodeRequest(start=control.SendToNodeStart()), Callers.NOBODY


@pytest.mark.slow
def test_every_node_call_for_every_caller(tmp_path: Path) -> None:
    """Direct, forwarded and lowered callers get the same decision, and every denial is audited."""

    async def scenario(harness: AuthorizationHarness) -> None:
        routes: list[tuple[Callers, Callers, Any]] = [(who, who, ()) for who in (*harness.identities, Callers.LOCAL)]
        team_member = Caller(CallerKind.USER, "dave", "cluster1", UserRole.DEPLOY, "shop")
        routes.append((Callers.DEPLOY, Callers.MANAGER, team_member.to_metadata()))
        routes.append((Callers.DEPLOY, Callers.LOCAL, act_as("dave", UserRole.DEPLOY, "shop")))
        routes.append((Callers.READ, Callers.LOCAL, act_as("rita", UserRole.READ)))
        for who, peer, metadata in routes:
            for method, request, allowed in node_calls():
                harness.entries.clear()
                outcome = await harness.status_of(peer, CONTROL + method, request, metadata)
                assert outcome == ("OK" if who & allowed else "PERMISSION_DENIED"), (who, peer, method, request)
                assert outcome == "OK" or outcome in [entry.outcome for entry in harness.entries]

    with_harness(tmp_path, scenario)


def test_every_method_for_team_members_has_a_scope_check() -> None:
    """The published table and the scope checks agree on what a team member can call."""
    for method in METHODS.values():
        has_scope = method.scope is not Scope.DENIED or method.teams_on_worker
        assert has_scope == (Callers.DEPLOY in method.callers), method.name
    checked = {request_types()[method.name] for method in METHODS.values() if method.scope is Scope.CHECKED}
    assert checked == set(TeamScope(State())._checks)


def test_a_later_message_is_checked_too(tmp_path: Path) -> None:
    """A permitted first message does not open the stream for other calls."""

    async def scenario(harness: AuthorizationHarness) -> None:
        first, second = control.SendToNodeRequest(), control.SendToNodeRequest()
        first.start.call.image_load.SetInParent()
        second.start.call.exec.task_id = "any"
        stream = ControlStub(harness.channel(Callers.DEPLOY)).SendToNode(iter((first, second)))
        with pytest.raises(PermissionDenied, match="allowed callers: nobody"), rpc_errors():
            _ = [output async for output in stream]

    with_harness(tmp_path, scenario)


def test_acting_as_a_user_never_raises_rights(tmp_path: Path) -> None:
    """Only the unix socket may name a user. Invalid metadata denies the call instead of leaving it as root's."""

    async def scenario(harness: AuthorizationHarness) -> None:
        reader = act_as("rita", UserRole.READ)
        attempts: list[tuple[Callers, Any]] = [(who, act_as("anna", UserRole.ADMIN)) for who in harness.identities]
        invalid = (
            ((ACT_AS_KEY, b"{"),),
            ((ACT_AS_KEY, Caller(CallerKind.MANAGER, "manager2").to_metadata()[0][1]),),
            act_as("anna", UserRole.ADMIN, "shop"),
            reader + act_as("anna", UserRole.ADMIN),
            reader + LOCAL.to_metadata(),
        )
        for who, metadata in (*attempts, *((Callers.LOCAL, headers) for headers in invalid)):
            assert await harness.status_of(who, CONTROL + "List", metadata=metadata) == "PERMISSION_DENIED"

    with_harness(tmp_path, scenario)
