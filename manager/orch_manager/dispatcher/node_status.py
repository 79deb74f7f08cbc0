"""Stores what the leader learns about a node from its session: its description, and whether it is ready or down."""

from orch_manager.dispatcher.data_paths import conflict_reason, drop_taken_key
from orch_manager.dispatcher.descriptions import accepted_description
from orch_manager.state.node_names import check_node_name, rename_notice, set_node_message
from orch_manager.state.owners import owner_by_name
from orch_manager.store.transaction import Transaction
from orch_proto.objects_pb2 import (
    NODE_STATE_DOWN,
    Node,
    NodeDescription,
    NodeState,
    NodeStopReason,
    Service,
    Volume,
    VolumeCopy,
)
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_rpc.audit import record_refusal
from orch_rpc.audit_wording import node_action
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.errors import Denial


def write_ready(transaction: Transaction, node_id: str, description: NodeDescription, address: str) -> str:
    """Marks a node ready, stores its description and the address that it connects from, and returns an empty string.

    If the node's data-path address belongs to another node, it marks the node down instead and returns the reason. An
    empty `address` keeps the stored address.
    """
    description = accepted_description(node_id, description)
    node = transaction.edit(Node, node_id)
    before = node.SerializeToString(deterministic=True)
    reason = conflict_reason(transaction, node_id, description.data_path_address, address or node.status.address)
    if reason:
        if reason != node.status.message:  # the node keeps trying, and one audit record is enough
            _record_refusal(node, "connect {}", Denial.ADDRESS)
        node.status.state = NodeState.NODE_STATE_DOWN
        set_node_message(node, reason)
        if node.SerializeToString(deterministic=True) != before:
            transaction.update(node)
        return reason
    reported = description.hostname
    if node.description.hostname:  # only an administrator renames a node
        description.hostname = node.description.hostname
    elif reported:
        check_node_name(transaction, node_id, reported, f"cannot attach node {node_id}")
    key_notice = drop_taken_key(transaction, node_id, description)
    _accept_pressures(transaction, description)
    was_away = node.description.stop_reason or node.status.state != NodeState.NODE_STATE_READY
    if was_away and not description.stop_reason:
        _reopen_volumes(transaction, node_id)
    node.description.CopyFrom(description)
    node.status.restored = False
    if address:
        node.status.address = address
    if node.status.state != NodeState.NODE_STATE_READY:
        node.status.state = NodeState.NODE_STATE_READY
        node.status.since_unix_ms = transaction.now_unix_ms
    _set_notice(node, reported, key_notice)
    if node.SerializeToString(deterministic=True) != before:
        transaction.update(node)
    return ""


def _reopen_volumes(transaction: Transaction, node_id: str) -> None:
    """Clears `is_final` on the standbys of a node's volumes when the node returns.

    Tasks may write to the volumes again, so the snapshots taken at the node's shutdown may no longer have the latest
    data.
    """
    for stored in transaction.find(VolumeCopy, node_id=node_id):
        if stored.standby.is_final:
            copy = transaction.edit(VolumeCopy, stored.id)
            copy.standby.is_final = False
            transaction.update(copy)


def _accept_pressures(transaction: Transaction, description: NodeDescription) -> None:
    """Sets the owning team of each volume or service that a node reports as a cause of disk or memory pressure.

    The team decides who may see the name, so it comes from the store and not from the node's claim.
    """
    for pressure in description.resource_pressures:
        for consumer in pressure.consumers:
            consumer.team = owner_by_name(transaction, Volume if consumer.kind == "volume" else Service, consumer.name)


def _set_notice(node: Node, reported: str, key_notice: str) -> None:
    """Sets a node's status message to say which part of its description the leader has ignored, or clears the message.

    That part is a WireGuard key of another node, or a changed host name. Each new notice is also written to the audit
    log.
    """
    notice = key_notice or rename_notice(node, reported)
    if notice and notice != node.status.message:
        if key_notice:
            _record_refusal(node, "connect {}", Denial.ADDRESS)
        else:
            _record_refusal(node, "rename {}", Denial.HOST_NAME)
    if notice and not key_notice:
        set_node_message(node, notice, reported_hostname=reported)
    else:
        set_node_message(node, notice)


def write_down(transaction: Transaction, node_id: str, why: str, stop_reason: NodeStopReason.ValueType) -> None:
    """Marks a node down, with `why` as its status message.

    If `stop_reason` is `NODE_STOP_REASON_NONE`, the stop reason that the node reported earlier is kept.
    """
    node = transaction.edit(Node, node_id)
    node.status.state = NODE_STATE_DOWN
    node.description.stop_reason = stop_reason or node.description.stop_reason
    set_node_message(node, why)
    node.status.since_unix_ms = transaction.now_unix_ms
    transaction.update(node)


def _record_refusal(node: Node, text: str, denial: Denial) -> None:
    kind = CallerKind.MANAGER if node.role == NODE_ROLE_MANAGER else CallerKind.WORKER
    caller = Caller(kind, node.id, address=node.status.address)
    record_refusal("Dispatcher/Attach", caller, node_action(text, node), denial)
