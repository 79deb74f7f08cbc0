"""Builds the table for `orch playground status`."""

import asyncio
from typing import Final

from orch_model.enums import enum_word
from orch_model.nodes import node_status
from orch_playground import cluster, daemon, delays, disk, etcd, faults, partition, record
from orch_playground.layout import Layout, NodeLayout
from orch_playground.record import PlaygroundRecord
from orch_proto import daemon_pb2, objects_pb2

COLUMNS: Final = ("NODE", "ADDRESS", "DAEMON", "CLUSTER", "MANAGER", "STATE", "NETWORK")
_NOTHING: Final = "-"


async def rows(playground: PlaygroundRecord) -> list[tuple[str, ...]]:
    """Returns the rows of the playground's status table, one for each node and etcd member; see `COLUMNS`.

    The queries have short timeouts, because a daemon may not respond.
    """
    nodes = playground.layout.nodes
    node_infos = (daemon.info(node) for node in nodes)
    manager, infos = await asyncio.gather(cluster.find_responsive_manager(playground), asyncio.gather(*node_infos))
    members = {member.id: member for member in manager[1]} if manager is not None else None
    active_faults = faults.load(playground.layout)
    delayed = {node: str(delay) for node, delay in active_faults.delays.items()}
    if delayed and not delays.is_delay_line_running(playground.layout):
        delayed = dict.fromkeys(delayed, "cut off because its delay line died; run heal")
    layout = playground.layout
    networks = {host: _network(host, active_faults.cuts, delayed) for host in layout.hosts}
    etcd_queries = (asyncio.to_thread(_etcd_row, layout, member, networks[member]) for member in layout.etcd_members)
    etcd_rows = await asyncio.gather(*etcd_queries)
    node_rows = [_row(node, info, members, networks[node]) for node, info in zip(nodes, infos, strict=True)]
    return node_rows + etcd_rows


def _etcd_row(layout: Layout, member: NodeLayout, network_state: str) -> tuple[str, ...]:
    identity = record.daemon_of(member)
    is_running = identity is not None and identity.is_alive() and not identity.is_stopped()
    state = etcd.state(layout, member) if is_running else _NOTHING
    return (member.hostname, str(member.address), _daemon(member), _NOTHING, _NOTHING, state, network_state)


def _row(
    node: NodeLayout,
    info: daemon_pb2.NodeInfoResponse | None,
    members: dict[str, objects_pb2.Node] | None,
    network_state: str,
) -> tuple[str, ...]:
    prefix = (node.hostname, str(node.address), _daemon(node))
    if info is None:
        return (*prefix, _NOTHING, _NOTHING, _NOTHING, network_state)
    membership = enum_word(daemon_pb2.MembershipState, info.state)
    return (*prefix, membership, _manager(info, members), _state(info, members), network_state)


def _network(node: NodeLayout, cuts: partition.Cuts, delayed: dict[str, str]) -> str:
    if not node.namespace_path.exists():
        return _NOTHING
    problems = (partition.describe(cuts, node.hostname), delayed.get(node.hostname, ""))
    return "; ".join(filter(None, problems)) or "ok"


def _daemon(node: NodeLayout) -> str:
    if not node.namespace_path.exists():
        return "off"
    identity = record.daemon_of(node)
    if identity is None or not identity.is_alive():
        return "not running"
    process = f"stopped (pid {identity.pid})" if identity.is_stopped() else f"pid {identity.pid}"
    disk_state = disk.state_of(node)
    return process if disk_state == disk.State.OK else f"{process} (disk: {disk_state})"


def _manager(info: daemon_pb2.NodeInfoResponse, members: dict[str, objects_pb2.Node] | None) -> str:
    if not info.manager_running:
        return _NOTHING
    member = (members or {}).get(info.node_id)
    return "leader" if member is not None and member.manager.leader else "running"


def _state(info: daemon_pb2.NodeInfoResponse, members: dict[str, objects_pb2.Node] | None) -> str:
    if info.state == daemon_pb2.MEMBERSHIP_STATE_INACTIVE:
        return _NOTHING
    if members is None:
        return "no manager responds"
    member = members.get(info.node_id)
    if member is None:
        return "not in the cluster"
    return node_status(member)
