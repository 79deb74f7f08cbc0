"""The rules for updating and removing nodes, which above all protect the managers' quorum."""

from typing import Any

from orch_consensus.datastore import MembershipAction
from orch_consensus.errors import MembershipError
from orch_manager.ca.revocation import revoke_node
from orch_manager.ca.roots import rotate_tokens
from orch_manager.members.changes import MembershipChanger
from orch_manager.members.roles import Roles
from orch_manager.state import task_states
from orch_manager.state.node_names import check_node_name, set_node_message
from orch_manager.state.task_states import should_be_manager
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.upgrade.checks import check_manager_version
from orch_proto.control_pb2 import RemoveRequest
from orch_proto.objects_pb2 import Cluster, Node
from orch_proto.specs_pb2 import NodeRole
from orch_rpc.errors import FailedPrecondition, InvalidArgument
from orch_rpc.identity import FORMER_MANAGER_ADVICE

_QUORUM_ADVICE = "restore the unreachable managers or add new ones first (see orch cluster info)"
NEW_TOKEN_WARNING = "the join token for workers was replaced; print the new one: orch cluster token worker"  # noqa: S105 -- not a secret


class NodeRules:
    """The checks that apply when a node is updated or removed.

    Args:
        roles: compares desired roles with Raft membership.
        changes: applies membership changes.
    """

    def __init__(self, roles: Roles, changes: MembershipChanger) -> None:
        self._roles = roles
        self._changes = changes

    def check_update(self, reader: StoreReader, node: Node, spec: Any, what: str) -> None:
        """Validates a node's new spec, and fills in a missing role or name from the stored node.

        If the spec has a new name, the host name in `node` is changed too.

        Raises:
            InvalidArgument: the role or name is not valid.
            PermissionDenied: the name belongs to another node.
            FailedPrecondition: a demotion would cost the managers their quorum, or the node's version of orch is too
                old for a promotion.
        """
        name = spec.annotations.name = spec.annotations.name or node.spec.annotations.name
        if name != node.spec.annotations.name:
            check_node_name(reader, node.id, name, what)
            if node.status.reported_hostname == name:
                set_node_message(node, "")
            node.description.hostname = name
        if not spec.desired_role:
            spec.desired_role = node.spec.desired_role or node.role
        if spec.desired_role not in (NodeRole.NODE_ROLE_MANAGER, NodeRole.NODE_ROLE_WORKER):
            raise InvalidArgument(what, "the role must be manager or worker")
        # A node that has never connected has no version yet. It is checked when it asks to join the managers.
        version = node.description.engine.version
        is_promoted = spec.desired_role == NodeRole.NODE_ROLE_MANAGER and not should_be_manager(node)
        if is_promoted and version:
            check_manager_version(version, what)
        if spec.desired_role == NodeRole.NODE_ROLE_WORKER and should_be_manager(node):
            reason = self._roles.removal_problem(reader, node.id)
            if reason:
                raise FailedPrecondition(what, reason, _QUORUM_ADVICE)

    def warnings(self, reader: StoreReader, before: Node | None, after: Node | None) -> list[str]:
        """Returns warnings about the number of managers and the CA key after a node has changed its role.

        `after` is None if the node was removed. The list is empty unless a manager was added or lost.
        """
        if should_be_manager(before) == should_be_manager(after):
            return []
        is_promoted = should_be_manager(after)
        advice = [*self._roles.advice(reader), *self._roles.certificate_advice(is_promoted=is_promoted)]
        return advice if is_promoted else [*advice, FORMER_MANAGER_ADVICE]

    def check_removal(self, reader: StoreReader, node: Node, request: RemoveRequest, what: str) -> None:
        """Raises `FailedPrecondition` if a node's state, its role or the quorum forbids its removal."""
        check_still_down(node, request, what)
        if reason := removal_problem(node, force=request.force):
            raise FailedPrecondition(what, *reason)
        member = self._roles.member_of(node.id)
        if member is not None and member.is_leader:
            raise FailedPrecondition(what, "it is the leader", f"demote it first: orch node demote {node.id}")
        if refusal := self._roles.removal_problem(reader, node.id):
            raise FailedPrecondition(what, refusal, _QUORUM_ADVICE)

    async def remove_from_raft(self, reader: StoreReader, node: Node, request: RemoveRequest, what: str) -> None:
        """Checks that a node may be removed, and removes it from the Raft membership if it is a member.

        The caller then deletes the node from the store.

        Raises:
            FailedPrecondition: the node cannot be removed now.
        """
        async with self._changes.lock:
            self.check_removal(reader, reader.get(Node, node.id) or node, request, what)
            member = self._roles.member_of(node.id)
            if member is None:
                return
            try:
                await self._changes.apply(MembershipAction.REMOVE, member.member)
            except MembershipError as error:
                raise FailedPrecondition(what, str(error), "try again") from error


def check_still_down(node: Node, request: RemoveRequest, what: str) -> None:
    """Raises `FailedPrecondition` if a request to remove a node has `if_down` set, but the node is up."""
    if request.if_down and task_states.node_is_up(node):
        raise FailedPrecondition(what, "it is not down", "if it has come back, it needs no repair")


def keep_for_rejoin(transaction: Transaction, node: Node, what: str) -> None:
    """Revokes a node's certificate, but keeps the node for the next host that joins under its name.

    This implements `orch node rm --rejoin`. It also rotates the workers' join token, because anyone with the old token
    could otherwise keep trying that name, and so obtain the node's labels.

    Raises:
        FailedPrecondition: the node is a manager, or is not down.
    """
    if problem := removal_problem(node, force=False):
        raise FailedPrecondition(what, problem[0], "--rejoin needs a worker that is down: demote it, and let it leave")
    if not node.awaits_rejoin:
        revoke_node(transaction, node)
        cluster = transaction.edit(Cluster, cluster_of(transaction).id)
        rotate_tokens(cluster.root_ca, worker=True, manager=False)
        transaction.update(cluster)
        edited = transaction.edit(Node, node.id)
        edited.awaits_rejoin = True
        set_node_message(edited, "removed; its place is kept until its host joins again")
        transaction.update(edited)


def removal_problem(node: Node, *, force: bool) -> tuple[str, str] | None:
    """Returns why a node cannot be removed and what to do about it, or None if it can."""
    if force:
        return None
    if should_be_manager(node) or node.role == NodeRole.NODE_ROLE_MANAGER:
        return "it is a manager", "demote it first (orch node demote), or use --force"
    if task_states.node_is_up(node):
        return "it is not down", "stop orchd or run orch cluster leave on that node, or use --force"
    return None
