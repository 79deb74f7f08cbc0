"""Builds the warnings about the cost of a volume's btrfs-based policies, and about what keeps them from working.

These policies include `standby` and `failover`. The warnings are shown to the user who changes a volume or a service
that mounts it.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from typing import Final

from orch_manager.scheduling.filters import Requirements
from orch_manager.scheduling.nodes import NodeInfo
from orch_manager.scheduling.volume_affinity import broken_rule
from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.backups import volumes_by_record
from orch_manager.state.volumes.copies import CURRENT, copies_of, current_copies, node_name, volume_sources
from orch_manager.state.volumes.protection import configured_lease_ms, policies_of
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState
from orch_model.volumes.policies import record_name, slot_patterns
from orch_model.volumes.protection import is_on_btrfs, pool_problem
from orch_proto.objects_pb2 import Node, Service, Volume, VolumeCopy
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN, VolumeSpec
from orch_support.text import first_few

_NAMED: Final = 3
_ASYNCHRONOUS: Final = (
    "the standby of {} is asynchronous: a failover loses the writes since the last snapshot. "
    "If you cannot lose one commit, use the database's own replication"
)
_PRICE: Final = (
    "{} will be on btrfs. In a loopback image, which a node uses unless it was given a btrfs file system, "
    "a database keeps only 35 to 60 % of its peak commit rate"
)
_LEASE: Final = (
    "with failover, the tasks that mount {} stop answering when their node has not reached "
    "a quorum of the managers for {lease_s} s"
)
_NO_STANDBY: Final = "{} will no longer have a standby"
_COPY_NOTICE: Final = (
    "Its tasks are stopped during the copy, which continues after the deploy has finished. "
    "orch status lists the copy until it is done"
)
_TO_BTRFS: Final = f"{{}} will be copied to btrfs. {_COPY_NOTICE}"
_TO_PLAIN: Final = f"{{}} will be copied to a plain directory. {_COPY_NOTICE}"


def policy_warnings(reader: StoreReader, written: Sequence[StoreObject]) -> list[str]:
    """Returns warnings about the policies of the volumes that a request writes or that its services mount.

    The warnings say what a change implies, such as a conversion to btrfs, and why a policy cannot take effect, such as
    the lack of a second node for a standby.

    Args:
        reader: the state before the volumes are written.
        written: the new and changed objects of the request.
    """
    after = PendingState(reader)
    for item in written:
        after.set(type(item), item.id, item)
    records = {name_of(item): item for item in written if isinstance(item, Volume)}
    mounted = {name for item in written if isinstance(item, Service) for name in _sources(item)}
    for name in mounted.difference(records):
        records |= {name_of(record): record for record in after.find(Volume, name=name)}
    # Each of these warnings is given once, in this order, and lists all the volumes that it concerns.
    texts = (_ASYNCHRONOUS, _PRICE, _LEASE, _NO_STANDBY, _TO_BTRFS, _TO_PLAIN)
    effects: dict[str, list[str]] = {text: [] for text in texts}
    obstacles: list[str] = []
    excluded_by = cache(partial(_excluded_nodes, after))  # Cached, because one service can mount hundreds of volumes.
    on_btrfs = [name for name in records if any(is_on_btrfs(policies_of(state, name)) for state in (reader, after))]
    for name, volumes in sorted(volumes_by_record(after, (records[name] for name in on_btrfs)).items()):
        old, new = policies_of(reader, name), policies_of(after, name)
        if bool(old.standby_ms) != bool(new.standby_ms):
            effects[_ASYNCHRONOUS if new.standby_ms else _NO_STANDBY].append(name)
        if new.HasField("failover") and not old.HasField("failover"):
            effects[_LEASE].append(name)
        if not is_on_btrfs(old):
            effects[_PRICE].append(name)
        copies = [copy for volume in volumes for copy in copies_of(after, volume) if copy.state == CURRENT]
        # A copy that has been created but not used yet is converted too, once a task has started with it.
        existing = (copy for volume in volumes for copy in current_copies(after, volume))
        reasons = [_conversion_obstacle(after, copy) for copy in existing if copy.is_subvolume != is_on_btrfs(new)]
        if not all(reasons):
            effects[_TO_BTRFS if is_on_btrfs(new) else _TO_PLAIN].append(name)
        obstacles += list(filter(None, reasons))[:_NAMED]
        if is_on_btrfs(new):
            obstacles += _node_warnings(after, name, new, copies, _allowed_nodes(after, name, excluded_by))
    lease_s = configured_lease_ms(reader) // 1000
    warnings = [text.format(f"volume {', '.join(names)}", lease_s=lease_s) for text, names in effects.items() if names]
    return warnings + obstacles


def _sources(service: Service) -> set[str]:
    return set(map(record_name, volume_sources(service.spec.task)))


def _conversion_obstacle(reader: StoreReader, copy: VolumeCopy) -> str:
    """Returns why a volume copy cannot be converted between a plain directory and a btrfs subvolume, or ""."""
    if not copy.is_subvolume and (problem := pool_problem(reader.get(Node, copy.node_id) or Node())):
        where = f"volume {copy.volume} is on {node_name(reader, copy.node_id)}, which has no btrfs"
        return f"{where} ({problem}); it stays a plain directory until you fix that, or move the volume"
    if copy.HasField("conversion_failure") and not copy.HasField("lock"):
        return f"the conversion of volume {copy.volume} has failed: {copy.conversion_failure.why}; see orch status"
    return ""


def _node_warnings(
    reader: StoreReader, name: str, spec: VolumeSpec, copies: Sequence[VolumeCopy], allowed: Sequence[Node]
) -> Iterator[str]:
    with_pool = {node.id for node in allowed if not pool_problem(node)}
    reasons = sorted(f"{node_name(reader, node.id)}: {pool_problem(node)}" for node in allowed if pool_problem(node))
    detail = f" ({first_few(reasons, _NAMED)})" if reasons else ""
    if allowed and not with_pool and not copies:
        yield f"the tasks that mount volume {name} will wait, because none of their eligible nodes has btrfs{detail}"
        return
    data_nodes = [copy.node_id for copy in copies] or sorted(with_pool)[:1]
    if spec.standby_ms and not (data_nodes and all(with_pool - {data_node} for data_node in data_nodes)):
        yield (
            f"volume {name} will have no standby, because no second node has btrfs "
            f"and is eligible for the tasks that mount it{detail}; add a node, or loosen their constraints"
        )


def _allowed_nodes(reader: StoreReader, name: str, excluded_by: Callable[[str], set[str]]) -> list[Node]:
    """Returns the nodes that are not drained and are eligible for every service that mounts a volume, with its pod."""
    names = {name, *slot_patterns(name)}
    services = (service for each in names for service in reader.find(Service, volume=each, standalone=False))
    excluded = set[str]().union(*(excluded_by(service.id) for service in services))
    nodes = (node for node in reader.all(Node) if node.spec.availability != NODE_AVAILABILITY_DRAIN)
    return [node for node in nodes if node.id not in excluded]


def _excluded_nodes(reader: StoreReader, service_id: str) -> set[str]:
    """Returns the IDs of the nodes that placement rules exclude for a service or for any member of its pod."""
    pod = pod_services(reader, reader.get(Service, service_id) or Service())
    members = (each for each in pod if not each.pending_delete)
    rules = [Requirements.from_task(task_states.new_task(each, 1, task_id="", now_ms=0)) for each in members]
    return {node.id for node in reader.all(Node) if any(broken_rule(each, NodeInfo(node)) for each in rules)}
