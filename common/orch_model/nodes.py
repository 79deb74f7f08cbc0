"""Describes a node's status for display, and classifies the calls that managers relay to nodes."""

from collections.abc import Iterable
from typing import Final

from orch_model.enums import enum_word
from orch_proto import daemon_pb2, defaults
from orch_proto.node_pb2 import EXAMINATION_STEP_OPEN, EXAMINATION_STEP_PROBE, NodeCall
from orch_proto.objects_pb2 import Node, NodeState
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NODE_ROLE_MANAGER, NODE_ROLE_WORKER, NodeAvailability

_UNHEALTHY: Final = "unhealthy"
_STATE_NAMES: Final = {state: enum_word(NodeState, state) for state in NodeState.values()}
NODE_STATUSES: Final = (*_STATE_NAMES.values(), _UNHEALTHY)


_DISK_CALLS: Final = ("disk_usage", "image_remove", "volume_prune", "volume_remove")

#: The calls that change nothing on a node.
READ_ONLY_CALLS: Final = frozenset(
    {
        "disk_usage",
        "image_list",
        "image_inspect",
        "image_transfers",
        "routes_served",
        "volume_list",
        "task_stats",
        "usage",
    }
)
#: The idempotent calls, which are safe to retry after an interruption.
REPEATABLE_CALLS: Final = READ_ONLY_CALLS | {
    "image_resolve",
    "image_tag",
    "ports_probe",
    "volume_create",
    "volume_prune",
    "volume_remove",
}
#: The calls whose result depends on which containers exist, so they must wait for containers that are being removed.
CALLS_AFTER_REMOVALS: Final = frozenset({*_DISK_CALLS, "volume_list"})
#: The calls about a container's files. A standalone container need not be running for them.
FILE_CALLS: Final = frozenset({"changes", "copy_in", "copy_out", "export", "image_commit", "path_stat"})

#: The prefixes of the keys in placement constraints and preferences.
NODE_ATTRIBUTES = ("node.", "engine.")


def node_problems(node: Node) -> str:
    """Returns the reasons why a connected node cannot start some or all tasks, separated by commas, or "".

    The last report of a disconnected node is ignored.
    """
    if node.status.state != NodeState.NODE_STATE_READY:
        return ""
    return ", ".join(filter(None, (node.description.pool_failure, *node.description.problems)))


def disk_failure(node: Node | None, *, with_pool: bool = True) -> str:
    """Returns how the disk of a connected node's volumes has failed, or an empty string.

    Pass `with_pool=False` for a plain volume, which a failure of the node's btrfs pool does not affect.
    """
    if node is None or node.status.state == NodeState.NODE_STATE_DOWN:
        return ""
    if with_pool and node.description.pool_failure:
        return node.description.pool_failure
    return node.description.disk_failure


def node_role(node: Node) -> str:
    """Returns the role that a node should have: ``manager`` or ``worker``."""
    return "manager" if node.spec.desired_role == NODE_ROLE_MANAGER else "worker"


def node_availability(node: Node) -> str:
    """Returns a node's availability: ``active``, ``pause`` or ``drain``."""
    return enum_word(NodeAvailability, node.spec.availability or NODE_AVAILABILITY_ACTIVE)


def node_state(node: Node) -> str:
    """Returns the state of a node's connection, such as ``ready`` or ``down``."""
    return _STATE_NAMES[node.status.state]


def node_status(node: Node) -> str:
    """Returns a node's status for display: its connection state, or ``unhealthy`` if it cannot start tasks.

    The result is one of `NODE_STATUSES`.
    """
    return _UNHEALTHY if node_problems(node) else node_state(node)


def call_timeout_s(call: NodeCall) -> float:
    """Returns how long to wait for a node's response. Calls that scan its disk or probe its network get more time."""
    if call.usage.wait_ms:
        return call.usage.wait_ms / 1000
    if call.HasField("ports_probe") or call.network_examine.step in (EXAMINATION_STEP_OPEN, EXAMINATION_STEP_PROBE):
        return defaults.NETWORK_CHECK_STEP_TIMEOUT_MS / 1000
    scans_disk = call.WhichOneof("call") in _DISK_CALLS or call.volume_list.sizes
    timeout_ms = defaults.DISK_CALL_TIMEOUT_MS if scans_disk else defaults.NODE_CALL_TIMEOUT_MS
    return timeout_ms / 1000


def manager_addresses(nodes: Iterable[Node]) -> list[str]:
    """Returns the managers' addresses, such as "10.0.0.5:2377", with the leader first."""
    managers = [node.manager for node in nodes if node.HasField("manager") and node.manager.address]
    return [item.address for item in sorted(managers, key=lambda item: (not item.leader, item.address))]


def reconnect_spread_s(nodes: int) -> float:
    """Returns the jitter window, in seconds, over which a cluster's agents spread their attempts to reconnect.

    The window grows with the number of nodes, and is 0 in a small cluster.
    """
    return max(0, nodes * defaults.RECONNECT_SPREAD_MS - defaults.AGENT_BACKOFF_FIRST_MS) / 1000


def missing_manager_reason(info: daemon_pb2.NodeInfoResponse) -> tuple[str, str]:
    """Returns (reason, advice) for why no manager is available on a node whose daemon is running."""
    if info.state == daemon_pb2.MEMBERSHIP_STATE_LOCKED:
        return "it is locked", "run `orch cluster unlock` on this node"
    if info.state == daemon_pb2.MEMBERSHIP_STATE_ERROR:
        return "this node reports an error", "read it with `orch node info`"
    if info.state == daemon_pb2.MEMBERSHIP_STATE_INACTIVE:
        return "this node is not in a cluster", "run `orch cluster init` or `orch cluster join`"
    if info.role == NODE_ROLE_WORKER:
        advice = "run the command on a manager, or select one with --host or a context"
        if info.session_connected:
            return "this node is a worker", advice
        recovery = "if all managers are lost for good, `orch cluster restore` brings the cluster back from a backup"
        return "this node is a worker, and is not connected to a manager", f"{advice}; {recovery}"
    return "it is starting", "try again shortly; `orch node info` shows its state"
