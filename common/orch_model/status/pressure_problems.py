"""Describes the disk pressure and memory pressure that nodes report."""

from collections.abc import Iterator
from dataclasses import replace
from shlex import quote
from typing import Final, NamedTuple

from orch_model.resource_pressure import RESOURCES, is_full_disk, used_percent
from orch_model.services.modes import slot_of
from orch_model.services.releases import active_specs
from orch_model.status.problem import ClusterProblem, Impact, Severity
from orch_model.status.snapshot import Snapshot
from orch_proto.objects_pb2 import Consumer, Node, ResourcePressure
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, Capacity
from orch_support.units import format_size_bytes


class _Wording(NamedTuple):
    """The wording for a kind of disk or memory consumer: its label, and the advice if it is the largest consumer."""

    label: str
    advice: str
    command: str = "orch system df --node {node}"


_ASK_ADMIN: Final = "Ask an admin to make room on the node."
_STATS: Final = "orch stats --no-stream"
_SEARCH: Final = "Find the files on that host with `{du}`, and delete some or enlarge the disk."
_ANY_DISK: Final = _Wording("other data", "Delete what is not needed, or enlarge the disk.")
_ANY_MEMORY: Final = _Wording("other processes", "Stop what is not needed, or give the node more memory.", _STATS)
_WORDINGS: Final = {
    "volume": _Wording(
        "volume", "Delete files in the volume, enlarge the disk, or run `orch volume move {name} NODE`."
    ),
    "images": _Wording(
        "images",
        "Enlarge the disk, or run `orch image prune -a --node {node}`. "
        "That also removes unused images that no registry has.",
    ),
    "cache": _Wording("the build cache", "Remove the build cache.", "orch builder prune --node {node}"),
    "layers": _Wording(
        "container layers",
        "Containers write outside their volumes. Replace or remove them, and lower their `storage_opt.size`.",
    ),
    "logs": _Wording("logs", "Lower `orchd --keep-logs-size` on that host, or enlarge the disk."),
    "state": _Wording("orch's state", "Enlarge the disk. Do not delete files in orch's state directory."),
    "pool": _Wording(
        "the btrfs pool", "A loopback image never shrinks. Enlarge the disk, or move its volumes to another node."
    ),
    "snapshots": _Wording(
        "snapshots and standbys", "Free some space on the disk that holds the loopback image, or enlarge that disk."
    ),
    "files": _Wording("files outside orch", _SEARCH),
    "uncounted": _Wording("files outside orch or not counted", _SEARCH),
    "service": _Wording(
        "service",
        "Set the memory of {name} in `deploy.resources`: a limit caps it, and a reservation makes orch choose a node "
        "with room. Or give the node more memory.",
        _STATS,
    ),
    "container": _Wording("container", "Stop {name}, limit its memory, or give the node more memory.", _STATS),
    "processes": _Wording(
        "processes outside containers",
        "Find them on that host with `ps aux --sort=-rss`, or give the node more memory.",
        "orch node inspect {node}",
    ),
}
_NAMED_KINDS: Final = ("volume", "service", "container")


def pressure_problems(snapshot: Snapshot) -> Iterator[ClusterProblem]:
    """Yields a problem for each resource under pressure on the nodes that are up."""
    nodes = [
        node for node in snapshot.nodes.values() if node.description.resource_pressures and node.id not in snapshot.down
    ]
    stacks = _stacks_with_volumes(snapshot) if nodes else {}
    for node in nodes:
        for pressure in node.description.resource_pressures:
            if pressure.capacity.resource not in RESOURCES:
                continue
            problem = _problem(node, snapshot.node_name(node.id), pressure)
            if pressure.capacity.resource != "memory" and node.id in stacks:
                impact = Impact(frozenset(stacks[node.id]), problem.summary, advice=_ASK_ADMIN)
                problem = replace(problem, impact=impact)
            yield problem


def _stacks_with_volumes(snapshot: Snapshot) -> dict[str, set[str]]:
    """Returns, by node ID, the names of the stacks that keep data in volumes on that node."""
    found: dict[str, set[str]] = {}
    for service in snapshot.services.values():
        mounts = (mount for spec in active_specs(service) for mount in spec.task.container.mounts)
        if not any(mount.type == MOUNT_TYPE_VOLUME for mount in mounts):
            continue
        # A slot's data is on the node where its last task was placed, even if that task has ended. The data may have
        # moved there.
        tasks = sorted(snapshot.groups.get(service.id, {}).values(), key=lambda task: task.meta.created_at_unix_ms)
        last_nodes = {slot_of(task): task.node_id for task in tasks if task.node_id}
        for node_id in last_nodes.values():
            found.setdefault(node_id, set()).add(snapshot.stack_name(service))
    return found


def blocking_pressure(node: Node) -> str:
    """Returns the key of the disk pressure problem that explains why a node cannot start tasks, or an empty string."""
    disks = (each for each in node.description.resource_pressures if each.blocks_tasks)
    return next((_key(node, each) for each in disks if each.capacity.resource in RESOURCES), "")


def full_disks(snapshot: Snapshot, node: Node) -> Iterator[ClusterProblem]:
    """Yields a node's disk pressure problems that are bad enough for writes to fail."""
    for pressure in node.description.resource_pressures:
        capacity = pressure.capacity
        if capacity.resource in RESOURCES and (pressure.blocks_tasks or is_full_disk(capacity)):
            yield _problem(node, snapshot.node_name(node.id), pressure)


def _key(node: Node, pressure: ResourcePressure) -> str:
    """Returns the key of a node's disk or memory pressure problem.

    The key has a number instead of the disk's path. With paths, a node could grow the stored record of announced
    problems without limit.
    """
    return f"node/{node.id}/{pressure.capacity.resource}/{pressure.number}"


def _problem(node: Node, name: str, pressure: ResourcePressure) -> ClusterProblem:
    capacity = pressure.capacity
    percent = f"{used_percent(capacity):.0f}%"
    left = f"{_amount(capacity, capacity.free)} of {_amount(capacity, capacity.used + capacity.free)}"
    fallback = _ANY_DISK
    if capacity.resource == "memory":
        summary, cause, fallback = f"is short of memory ({percent} in use)", f"{left} is available", _ANY_MEMORY
    elif capacity.resource == "inodes":
        summary = f"has a disk that is nearly out of inodes ({percent} in use)"
        cause = f"{capacity.path} has {left} inodes free"
    elif capacity.cannot_grow:
        summary = f"has a btrfs pool that cannot grow ({percent} in use)"
        cause = f"{capacity.path} has {left} free, and its file gets no more space"
    else:
        summary, cause = f"has a disk that is {percent} full", f"{capacity.path} has {left} free"
    if pressure.consumers:
        is_most = sum(each.amount for each in pressure.consumers) > capacity.used / 2
        cause += "; most is used by " if is_most else "; its many consumers include "
        cause += ", ".join(_consumer(capacity, each, fallback) for each in pressure.consumers)
    largest = next(iter(pressure.consumers), Consumer())
    wording = _WORDINGS.get(largest.kind, fallback)
    if capacity.cannot_grow:
        wording = _WORDINGS["snapshots"]
    elif _is_hidden(largest):
        wording = fallback._replace(advice=_ASK_ADMIN)
    option = "--inodes" if capacity.resource == "inodes" else "-h"
    du = f"du -x -d2 {option} $(stat -c %m {quote(capacity.path)})"
    return ClusterProblem(
        _key(node, pressure),
        Severity.WARNING,
        "node",
        name,
        summary,
        cause,
        wording.advice.format(name=quote(largest.name), node=quote(name), du=du),
        wording.command.format(node=quote(name)),
        since_unix_ms=pressure.since_unix_ms,
    )


def _is_hidden(consumer: Consumer) -> bool:
    return consumer.kind in _NAMED_KINDS and not consumer.name


def _consumer(capacity: Capacity, consumer: Consumer, fallback: _Wording) -> str:
    label = _WORDINGS.get(consumer.kind, fallback).label
    label = f"a {label} outside your stacks" if _is_hidden(consumer) else f"{label} {consumer.name}".rstrip()
    return f"{label} ({'at least ' if consumer.is_partial else ''}{_amount(capacity, consumer.amount)})"


def _amount(capacity: Capacity, amount: int) -> str:
    """Formats an amount of a resource: a count of inodes, or a size in bytes.

    A size is rounded to the largest unit that leaves at least two digits.
    """
    if capacity.resource == "inodes":
        return f"{amount:,}"
    unit = next((1 << bits for bits in (40, 30, 20) if amount >= 10 << bits), 1 << 10)
    return format_size_bytes(round(amount / unit) * unit)
