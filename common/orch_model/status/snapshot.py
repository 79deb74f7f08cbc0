"""The state of a cluster at one moment."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property

from orch_model.services.task_counts import down_nodes
from orch_proto.control_pb2 import ClusterEvent, ClusterInfoResponse
from orch_proto.objects_pb2 import Node, Service, Stack, Task


@dataclass(frozen=True)
class Snapshot:
    """What one user may see of a cluster. Objects are keyed by their IDs, and may be brief (`ListRequest.brief`)."""

    now_unix_ms: int
    info: ClusterInfoResponse = field(default_factory=ClusterInfoResponse)
    nodes: Mapping[str, Node] = field(default_factory=dict)
    stacks: Mapping[str, Stack] = field(default_factory=dict)
    services: Mapping[str, Service] = field(default_factory=dict)
    tasks: Mapping[str, Task] = field(default_factory=dict)
    #: Recent events above the level of details, oldest first. They reach further back than the finished tasks do.
    events: Sequence[ClusterEvent] = ()

    @cached_property
    def tasks_by_service(self) -> Mapping[str, Sequence[Task]]:
        """The tasks of each service, including finished ones."""
        grouped: dict[str, list[Task]] = {service_id: [] for service_id in self.services}
        for task in self.tasks.values():
            grouped.get(task.service_id, []).append(task)
        return grouped

    @cached_property
    def down(self) -> Mapping[str, Node]:
        """The nodes that are down."""
        return down_nodes(self.nodes.values())
