"""Volume affinity: restricts a task to the nodes that hold its data, and explains why it waits for them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Final

from orch_manager.control_loops.scheduler.filters import FILTERS, Requirements, first_rejection, may_fit_after_stops
from orch_manager.control_loops.scheduler.nodes import NodeInfo, NodeSet
from orch_manager.control_loops.scheduler.volumes import Claim, local_volumes
from orch_manager.state import task_states
from orch_proto.objects_pb2 import Task

#: Filters that express where a service may run, as opposed to the current state of a node.
_RULES: Final = tuple(check for name, check in FILTERS if name not in ("ready", "resource"))


@dataclass(frozen=True, slots=True)
class Affinity:
    """The nodes that a task is restricted to. If there are none, it may run anywhere."""

    node_ids: tuple[str, ...] = ()
    #: The volumes that cause the restriction.
    volumes: tuple[str, ...] = ()
    #: The data belongs to other services, so the restriction is the same for all slots that have no claim.
    is_shared: bool = False


class Affinities:
    """Finds the affinities of tasks that have the same service version and the same volumes."""

    def __init__(self, tasks: Sequence[Task], nodes: NodeSet) -> None:
        example, volumes = tasks[0], local_volumes(tasks[0])
        self._requirements = Requirements.from_task(example)
        self._nodes = nodes
        self._own: dict[int, list[Claim]] = {}
        self._shared: dict[tuple[str, str], Claim] = {}
        # An update places a few slots at a time. If they all have claims, those of other slots do not matter.
        by_task = [nodes.volumes.claims_of_slot(volumes, task) for task in tasks]
        for claim in chain.from_iterable(by_task) if all(by_task) else nodes.volumes.claims_on(volumes):
            if claim.service_name == example.service_name:
                self._own.setdefault(claim.slot, []).append(claim)
            else:
                self._shared[claim.node_id, claim.volume] = claim
        self._unused = [claim for claims in self._own.values() for claim in claims]

    def has_claim(self, task: Task) -> bool:
        """Returns whether the task's slot has used one of its volumes before."""
        return task.slot in self._own

    def for_task(self, task: Task) -> Affinity:
        """Returns the nodes to which a task is restricted.

        In order of preference: the slot's previous node, nodes where other services use the volumes, and nodes with
        unused copies.
        """
        if self.has_claim(task):
            return _most_complete(self._own[task.slot])
        requirements, infos = self._requirements, self._nodes.infos
        shared = [
            claim
            for claim in self._shared.values()
            if not any(rule(requirements, infos[claim.node_id]) for rule in _RULES)
        ]
        self._unused = [claim for claim in self._unused if self._is_vacant(infos[claim.node_id])]
        return replace(_most_complete(shared or self._unused), is_shared=bool(shared))

    def waiting_reason(self, task: Task, affinity: Affinity) -> str:
        """Returns why none of the affinity's nodes can take the task now, or an empty string."""
        reasons = [self._obstacle(task, self._nodes.infos[node_id], affinity) for node_id in affinity.node_ids]
        return reasons[0] if reasons and all(reasons) else ""

    def awaits_stop(self, affinity: Affinity) -> bool:
        """Returns whether tasks that are stopping may make room on one of the affinity's nodes."""
        return any(may_fit_after_stops(self._requirements, self._nodes.infos[node_id]) for node_id in affinity.node_ids)

    def _is_vacant(self, info: NodeInfo) -> bool:
        return (
            not info.by_service.get(self._requirements.service_id) and not first_rejection(self._requirements, info)[0]
        )

    def _obstacle(self, task: Task, info: NodeInfo, affinity: Affinity) -> str:
        node = info.node.description.hostname or info.node.id
        waiting = f"waiting for volume {', '.join(affinity.volumes)} on {node}"
        name, reason = first_rejection(self._requirements, info)
        if name == "ready":
            state = reason if task_states.node_is_up(info.node) else "down"
            if sum(item.node.description.hostname == node for item in self._nodes.infos.values()) > 1:
                node = info.node.id
            return f"{waiting}, which is {state}; to start elsewhere without the data: orch node drain --force {node}"
        # A node that returns may still run the task that this one replaces. A READY task is held back anyway.
        is_blocked = (
            may_fit_after_stops(self._requirements, info) if reason else task.desired_state != task_states.READY
        )
        if is_blocked and self.has_claim(task) and info.is_stopping_slot_of(task):
            return f"{waiting}: the previous task is still stopping"
        return f"{waiting} ({reason}); to start elsewhere without the data, set x-orch.volume: any" if reason else ""


def _most_complete(claims: Iterable[Claim]) -> Affinity:
    """Returns an affinity for the nodes that hold the most claimed volumes."""
    held: dict[str, set[str]] = {}
    for claim in claims:
        held.setdefault(claim.node_id, set()).add(claim.volume)
    if not held:
        return Affinity()
    best = max((held[node_id] for node_id in sorted(held)), key=len)
    return Affinity(tuple(sorted(node_id for node_id in held if held[node_id] == best)), tuple(sorted(best)))
