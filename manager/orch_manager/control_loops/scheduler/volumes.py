"""Tracks which nodes hold the data of named local volumes. See docs/volumes.md for the rules."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

from orch_manager.state import task_states
from orch_model.templates.placeholders import NodeFacts, expand
from orch_model.volumes.drivers import stores_data_on_node
from orch_proto.objects_pb2 import Node, Task
from orch_proto.specs_pb2 import TaskSpec

#: A name with one of these placeholders asks for a separate volume per task or per node.
_PER_TASK_OR_NODE: Final = re.compile(r"\{\{[^{}]*\.(?:Node\.|Task\.(?:ID|Name))")


@dataclass(frozen=True, slots=True)
class Claim:
    """A record that a service's slot uses a volume on a node."""

    volume: str
    service_name: str
    slot: int
    node_id: str


def _sources(spec: TaskSpec) -> list[str]:
    sources = (mount.source for mount in spec.container.mounts if stores_data_on_node(mount))
    return [source for source in sources if not _PER_TASK_OR_NODE.search(source)]


def stays_with_volumes(spec: TaskSpec) -> bool:
    """Returns whether tasks with this spec must run where their volumes are."""
    return not spec.placement.ignore_volume_location and bool(_sources(spec))


def local_volumes(task: Task) -> list[str]:
    """Returns the names of the volumes that a task claims. Tasks of global services never move and claim none."""
    if not task.slot or not task.spec.container.mounts:
        return []
    return sorted({expand(source, task, NodeFacts("", "")) for source in _sources(task.spec)})


class VolumeIndex:
    """Claims by volume: those recorded on nodes, and those of assigned tasks that may not have started yet."""

    def __init__(self) -> None:
        # A source is the ID of the node or task that the claims come from.
        self._by_volume: dict[str, dict[str, list[Claim]]] = {}
        self._by_slot: dict[tuple[str, str, int], dict[str, Claim]] = {}
        self._by_source: dict[str, set[str]] = {}

    def put_node(self, node: Node) -> None:
        """Indexes the claims of a node that have not been released."""
        binding = (claim for claim in node.volume_claims if not claim.released)
        self._put(node.id, (Claim(item.volume, item.service_name, item.slot, node.id) for item in binding))

    def put_task(self, task: Task) -> None:
        """Indexes the volumes of a task for as long as it is meant to run on its node."""
        volumes = local_volumes(task) if task_states.should_run(task) and task_states.holds_resources(task) else []
        self._put(task.id, (Claim(volume, task.service_name, task.slot, task.node_id) for volume in volumes))

    def drop(self, source_id: str) -> None:
        """Forgets the claims of a node or task."""
        for volume in self._by_source.pop(source_id, ()):
            for key in {(volume, item.service_name, item.slot) for item in self._by_volume[volume].pop(source_id)}:
                del self._by_slot[key][source_id]
                if not self._by_slot[key]:
                    del self._by_slot[key]
            if not self._by_volume[volume]:
                del self._by_volume[volume]

    def claims_on(self, volumes: Iterable[str]) -> Iterator[Claim]:
        """Yields all claims on these volumes."""
        for volume in volumes:
            for claims in self._by_volume.get(volume, {}).values():
                yield from claims

    def claims_of_slot(self, volumes: Iterable[str], task: Task) -> list[Claim]:
        """Returns the claims of a task's slot on these volumes."""
        keys = ((volume, task.service_name, task.slot) for volume in volumes)
        return [claim for key in keys for claim in self._by_slot.get(key, {}).values()]

    def _put(self, source_id: str, claims: Iterable[Claim]) -> None:
        self.drop(source_id)
        for claim in claims:
            self._by_volume.setdefault(claim.volume, {}).setdefault(source_id, []).append(claim)
            self._by_slot.setdefault((claim.volume, claim.service_name, claim.slot), {})[source_id] = claim
            self._by_source.setdefault(source_id, set()).add(claim.volume)
