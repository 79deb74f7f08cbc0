"""The scheduler's filters, which decide whether a node can run a task.

They run in Swarm's order (SwarmKit: scheduler/filter.go). Each returns its reason for rejecting the node, or "".
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from orch_manager.scheduling.nodes import NodeInfo, host_ports
from orch_manager.state import task_states
from orch_manager.state.image_platforms import Platforms, platforms_of
from orch_model.access import privileges
from orch_model.devices import claim
from orch_model.generic_resources import demands
from orch_model.images.platforms import ImagePlatform, can_run, has_variant
from orch_model.network import features
from orch_model.network.published_ports import HostPort
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.standalone_runs import awaits_start, is_pinned
from orch_model.templates.placeholders import NodeFacts, hostname_problem, task_hostname
from orch_model.volumes.drivers import missing_plugin
from orch_proto import defaults
from orch_proto.objects_pb2 import Node, Refusal, Task
from orch_proto.types_pb2 import DeviceRequest, Platform
from orch_support.text import counted, first_few

_NAMED_PLATFORMS: Final = 4


@dataclass(frozen=True, slots=True)
class Requirements:
    """The precomputed requirements that a group of tasks places on a node."""

    service_id: str
    spec_version: int
    nano_cpus: int
    memory_bytes: int
    constraints: tuple[str, ...]
    preferences: tuple[str, ...]
    #: The platforms in the service's placement, as the user wrote them. An empty OS, architecture or variant matches
    #: any.
    platforms: Platforms
    ports: tuple[HostPort, ...]
    max_replicas_per_node: int
    image_platforms: Platforms = ()
    #: Kind, count and required names of each generic resource.
    generic: tuple[tuple[str, int, frozenset[str]], ...] = ()
    devices: tuple[DeviceRequest, ...] = field(default=(), hash=False)
    #: Whether the task is a standalone container pinned to one node, which takes its devices only when it is started.
    defers_devices: bool = False
    privileges: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()
    volume_plugin: str = ""
    #: Whether the task is a standalone container pinned to one node, in which case the node's availability is ignored.
    is_pinned: bool = False
    #: An example task if the tasks' hostname template depends on the node, and otherwise None.
    named_by_node: Task | None = field(default=None, hash=False)

    @staticmethod
    def from_task(task: Task) -> Requirements:
        """Returns a task's requirements, which all tasks of a service revision share."""
        placement = task.spec.placement
        reserved = task.spec.resources.reservations
        return Requirements(
            service_id=task.service_id,
            spec_version=task.spec_version,
            nano_cpus=reserved.nano_cpus,
            memory_bytes=reserved.memory_bytes,
            generic=demands(reserved.generic),
            devices=tuple(task.spec.container.device_requests),
            defers_devices=is_pinned(task) and awaits_start(task),
            constraints=constraints_of(task.spec),
            preferences=tuple(preference.spread_descriptor for preference in placement.preferences),
            platforms=tuple(ImagePlatform(each.os, each.architecture, each.variant) for each in placement.platforms),
            ports=() if is_pinned(task) and awaits_start(task) else tuple(host_ports(task.endpoint.ports)),
            is_pinned=is_pinned(task),
            named_by_node=task if ".Node." in task.spec.container.hostname else None,
            max_replicas_per_node=placement.max_replicas_per_node,
            image_platforms=platforms_of(task.spec),
            privileges=privileges.required_by_task(task),
            volume_plugin=missing_plugin(task.spec.container),
            networks=tuple(dict.fromkeys(need for attachment in task.networks for need in attachment.needs)),
        )


def _ready(requirements: Requirements, info: NodeInfo) -> str:
    return task_states.unschedulable_reason(info.node, ignore_availability=requirements.is_pinned)


def _resources(requirements: Requirements, info: NodeInfo) -> str:
    if requirements.memory_bytes > info.memory_free_bytes:
        return "insufficient memory"
    if requirements.nano_cpus > info.cpu_free:
        return "insufficient CPU"
    for kind, count, names in requirements.generic:
        if all(item.kind != kind for item in info.node.description.resources.generic):
            return f"{kind} not offered with `orchd --generic-resource`"
        if info.free_generic(kind, count, names) is None:
            return f"insufficient {kind}"
    needs_devices = requirements.devices and not requirements.defers_devices
    return info.free_devices(requirements.devices)[1] if needs_devices else ""


def _devices(requirements: Requirements, info: NodeInfo) -> str:
    return claim(requirements.devices, info.node.description.devices)[1] if requirements.devices else ""


def _plugin(requirements: Requirements, _info: NodeInfo) -> str:
    return f"missing volume plugin {requirements.volume_plugin}" if requirements.volume_plugin else ""


def _constraints(requirements: Requirements, info: NodeInfo) -> str:
    broken = first_violated(requirements.constraints, info.node)
    return f"constraint {broken} not met" if broken else ""


def _platform(requirements: Requirements, info: NodeInfo) -> str:
    own = info.node.description.platform
    offered = requirements.image_platforms
    if offered and not any(_runs(own, each) for each in offered):
        names = first_few([str(each) for each in offered], _NAMED_PLATFORMS)
        return f"image is for {names}, not for {_lacking(own, offered)}"
    if requirements.platforms and not any(_runs(own, each) for each in requirements.platforms):
        return "unsupported platform"
    return ""


def _runs(own: Platform, wanted: ImagePlatform) -> bool:
    if wanted.os not in ("", own.os.lower()) or not can_run(own.architecture, wanted.architecture):
        return False
    if not wanted.variant:
        return True
    cpu = ImagePlatform.of("linux", own.architecture, own.variant)
    return has_variant(cpu, ImagePlatform.of("linux", wanted.architecture, wanted.variant))


def _lacking(own: Platform, offered: Platforms) -> ImagePlatform:
    """Returns the node's platform as it is shown in the message "image is for X, not for Y".

    The CPU variant is included only if the variant is why the image does not fit.
    """
    if any(can_run(own.architecture, each.architecture) and each.variant for each in offered):
        return ImagePlatform.of(own.os, own.architecture, own.variant)
    return ImagePlatform.single(own.os, own.architecture)


def _policy(requirements: Requirements, info: NodeInfo) -> str:
    if not requirements.privileges:
        return ""
    refused = privileges.first_denied(info.node.description.denied_privileges, requirements.privileges)
    return f"{refused} not allowed" if refused else ""


def _networks(requirements: Requirements, info: NodeInfo) -> str:
    if not requirements.networks:
        return ""
    return features.missing_feature_reason(requirements.networks, info.node.description.features)


def _hostname(requirements: Requirements, info: NodeInfo) -> str:
    task = requirements.named_by_node
    is_too_long = task and hostname_problem(task_hostname(task, NodeFacts.of(info.node)))
    return "name too long for the hostname template" if is_too_long else ""


def _host_ports(requirements: Requirements, info: NodeInfo) -> str:
    for port in requirements.ports:
        if any(info.ports.clashes(port)):
            return f"host port {port[2]} in use"
    return ""


def _max_replicas(requirements: Requirements, info: NodeInfo) -> str:
    limit = requirements.max_replicas_per_node
    if limit and info.by_service.get(requirements.service_id, 0) >= limit:
        return "max replicas per node reached"
    return ""


def _pod(_requirements: Requirements, info: NodeInfo) -> str:
    return info.veto


Filter = Callable[[Requirements, NodeInfo], str]
#: The metric label and function of each filter, in evaluation order.
FILTERS: Final[tuple[tuple[str, Filter], ...]] = (
    ("ready", _ready),
    ("device", _devices),
    ("resource", _resources),
    ("plugin", _plugin),
    ("constraint", _constraints),
    ("platform", _platform),
    ("policy", _policy),
    ("network", _networks),
    ("hostname", _hostname),
    ("host-port", _host_ports),
    ("max-replicas", _max_replicas),
    ("pod", _pod),
)
#: The filters whose result can change when a task of the same group is placed on the node.
_CHANGED_BY_PLACING: Final = tuple(each for each in FILTERS if each[0] in ("resource", "host-port", "max-replicas"))


class Rejection(NamedTuple):
    """The name of the filter that rejects a node for a task, and its reason. Both are empty if the node is accepted."""

    filter: str
    reason: str


ACCEPTED: Final = Rejection("", "")


def first_rejection(
    requirements: Requirements, info: NodeInfo, filters: Sequence[tuple[str, Filter]] = FILTERS
) -> Rejection:
    """Returns the name and reason of the first filter that rejects the node, or `ACCEPTED`."""
    for name, check in filters:
        if reason := check(requirements, info):
            return Rejection(name, reason)
    return ACCEPTED


def may_fit_after_stops(requirements: Requirements, info: NodeInfo) -> bool:
    """Returns whether a node lacks only resources or host ports that its stopping tasks may release."""
    permanent = (check for _, check in FILTERS if check not in (_resources, _host_ports))
    return info.has_stopping_tasks and not any(check(requirements, info) for check in permanent)


def may_fit_after_recovery(requirements: Requirements, info: NodeInfo) -> bool:
    """Returns whether a node is rejected only for its reported problems, which may be temporary."""
    has_other_obstacle = task_states.unavailable_reason(info.node, ignore_availability=requirements.is_pinned)
    if has_other_obstacle or not info.node.description.problems:
        return False
    return not any(check(requirements, info) for _, check in FILTERS if check is not _ready)


def meets_placement(requirements: Requirements, node: Node) -> bool:
    """Returns whether a node satisfies the constraints and platforms, regardless of its load."""
    info = NodeInfo(node)
    return not (_constraints(requirements, info) or _platform(requirements, info))


def rejection_after_placement(requirements: Requirements, info: NodeInfo) -> Rejection:
    """Returns why a node that has just taken a task cannot take another identical task, or `ACCEPTED`.

    Only the filters that a placement can affect are run again: resources, host ports and replicas per node.
    """
    return first_rejection(requirements, info, _CHANGED_BY_PLACING)


def refusal(name: str, reason: str, node_ids: Sequence[str], volume: str = "") -> Refusal:
    """Builds a `Refusal`, which records on a pending task that a filter rejected some nodes for one reason.

    It stores the number of these nodes, but only the first few of their IDs.
    """
    first = sorted(node_ids)[: defaults.REFUSAL_NODES]
    return Refusal(filter=name, reason=reason, node_ids=first, node_count=len(node_ids), volume=volume)


def depends_only_on_nodes(refusals: Sequence[Refusal]) -> bool:
    """Returns whether a task is unschedulable only because of the nodes themselves, not the tasks on them.

    If so, the end of another task cannot help it. The result is False if `refusals` is empty or may have been
    truncated.
    """
    lasting = {name for name, _ in FILTERS} - {name for name, _ in _CHANGED_BY_PLACING}
    return 0 < len(refusals) < defaults.TASK_REFUSALS and all(each.filter in lasting for each in refusals)


def explain(reasons: Counter[str]) -> str:
    """Formats the status of an unplaced task, such as "no suitable node (insufficient memory on 1 node)"."""
    if not reasons:
        return "no suitable node (the cluster has no nodes)"
    parts = [f"{reason} on {counted(count, 'node')}" for reason, count in sorted(reasons.items())]
    return f"no suitable node ({'; '.join(parts)})"
