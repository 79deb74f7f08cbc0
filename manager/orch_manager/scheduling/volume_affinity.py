"""Volume affinity: restricts a task to the nodes that have its data, and explains why it waits for them.

On another node, a task would silently get an empty volume of the same name. So a task uses the first of these copies (a
copy is one node's data for a volume):

1. its own replica's copy;
2. the copy of another service's replica with the same number, as after a rename;
3. another copy that its service can share;
4. a new copy.

While the volume is lost, a task uses only its own replica's copy. A volume with a backup or a standby, or one that
replaces a relative directory, never gets a second copy. docs/reference/volumes.md has the rules.
"""

from dataclasses import dataclass
from functools import cached_property, partial
from typing import Final

from orch_manager.scheduling.filters import (
    FILTERS,
    Requirements,
    first_rejection,
    may_fit_after_stops,
    refusal,
)
from orch_manager.scheduling.nodes import NodeInfo, NodeSet
from orch_manager.scheduling.volumes import MountingService, Site
from orch_manager.state import task_states
from orch_manager.state.volumes.copies import (
    CURRENT,
    DIVERGED,
    LOST,
    ORPHANED,
    STALE,
    UNUSED,
    is_replica,
    local_volumes,
)
from orch_model.nodes import disk_failure
from orch_model.services.constraints import first_violated
from orch_model.services.modes import is_standalone
from orch_model.volumes.copies import export_command, loss_advice
from orch_model.volumes.protection import is_on_btrfs, pool_problem
from orch_proto import defaults
from orch_proto.objects_pb2 import Refusal, Task, VolumeCopy
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN

#: Filters that a replica fails because of another replica on the node.
_ONE_PER_NODE: Final = tuple(check for name, check in FILTERS if name in ("host-port", "max-replicas"))
#: Filters that express where a service may run, as opposed to the current state of a node.
_RULES: Final = tuple(
    check for name, check in FILTERS if name not in ("ready", "resource") and check not in _ONE_PER_NODE
)


def broken_rule(requirements: Requirements, info: NodeInfo) -> str:
    """Returns why a service's placement rules exclude a node, or "". The node's state and load are ignored."""
    return next(filter(None, (rule(requirements, info) for rule in _RULES)), "")


@dataclass(frozen=True, slots=True)
class Affinity:
    """The nodes to which a task is restricted because they have the data of its local volumes."""

    #: A pair of (volume name, IDs of the nodes with its data) for each volume whose existing data the task needs.
    needs: tuple[tuple[str, frozenset[str]], ...] = ()
    #: Whether any of that data belongs to the task's own replica.
    is_own: bool = False
    #: If the first volume in `needs` was lost with its node, the message that says so. Otherwise "".
    lost: str = ""

    @property
    def node_ids(self) -> list[str]:
        """The IDs of the nodes that have all the volumes in `needs`. Empty if it has none, or one is lost."""
        if self.lost or not self.needs:
            return []
        return sorted(frozenset.intersection(*(nodes for _, nodes in self.needs)))


class _Choice:
    """Chooses which node's copy of a volume a task should use, if its replica has no copy of its own yet."""

    def __init__(self, volume: str, example: Task, requirements: Requirements, nodes: NodeSet) -> None:
        self._requirements = requirements
        self._infos = nodes.infos
        self._name = example.service_name if is_replica(example) else ""
        self._sites = [site for site in nodes.volumes.sites(volume) if site.node_id in nodes.infos]
        self._is_single = nodes.volumes.has_one_copy(volume, example)
        #: Whether one of the service's replicas has created a copy that no other service uses. If so, each further
        #: replica gets its own copy too.
        self._has_private_copy = any(map(self._is_private, self._sites))
        #: The IDs of the nodes whose copy belongs to another service's replica, by that replica's slot number.
        self._by_slot: dict[int, set[str]] = {}
        if is_standalone(example):
            return  # A standalone container's slot is not the number of a replica.
        for site in self._sites:
            is_taken = self._has_private_copy and self._name in site.replicas
            if not is_taken and self._is_allowed(site):
                for slot in self._other_slots(site):
                    self._by_slot.setdefault(slot, set()).add(site.node_id)

    def nodes_for(self, slot: int) -> frozenset[str]:
        """Returns the IDs of the nodes whose copy of the volume a slot should use. Empty means a new copy."""
        return frozenset(self._by_slot[slot]) if slot in self._by_slot else self.common

    @cached_property
    def common(self) -> frozenset[str]:
        """The IDs of the nodes whose copy of the volume a slot should use by default. Empty means a new copy.

        This applies unless another service has a copy for the same slot number.
        """
        if self._is_single:
            # A global service creates empty copies beside the shared copy that was filled from a directory.
            shared = [site for site in self._sites if site.is_shared]
            return frozenset(site.node_id for site in shared or self._sites)
        if self._has_private_copy or not self._sites:
            return frozenset()
        # The copy of a replica outranks the copy of a global task, and both outrank a copy that belongs to no service.
        ranks = [max((2 if slot else 1 for slot in self._other_slots(site)), default=0) for site in self._sites]
        top = max(ranks)
        best = [site for site, rank in zip(self._sites, ranks, strict=True) if rank == top]
        spare = [site for site, rank in zip(self._sites, ranks, strict=True) if not rank]
        allowed = [*filter(self._is_allowed, best)] or [*filter(self._is_allowed, spare)]
        if not allowed and any(map(self._is_full, best)):
            # Only one replica fits on the node with that copy, so further replicas get their own copies.
            return frozenset()
        return frozenset(site.node_id for site in allowed or best)

    def _other_slots(self, site: Site) -> set[int]:
        return {slot for name, slots in site.replicas.items() if name != self._name for slot in slots}

    def _is_private(self, site: Site) -> bool:
        return not site.is_shared and site.replicas.keys() == {self._name}

    def _is_full(self, site: Site) -> bool:
        """Returns whether the service's replicas on a node leave no room for another (host port or per-node limit)."""
        info = self._infos[site.node_id]
        has_replica = bool(self._name) and self._requirements.service_id in info.by_service
        return has_replica and any(check(self._requirements, info) for check in _ONE_PER_NODE)

    def _is_allowed(self, site: Site) -> bool:
        info = self._infos[site.node_id]
        return not self._is_full(site) and not broken_rule(self._requirements, info)


class Affinities:
    """Works out which nodes a task's volumes restrict it to, and explains why it waits for those nodes.

    One instance serves all tasks that have the same service revision and the same volumes as `example`.
    """

    def __init__(self, example: Task, nodes: NodeSet) -> None:
        self._example = example
        self._nodes = nodes
        self._volumes = local_volumes(example)
        self._requirements = Requirements.from_task(example)
        #: Global tasks and those with `x-orch.volume: any` use whatever copy their node has.
        self._follows_data = bool(example.slot) and not example.spec.placement.ignore_volume_location
        self._choices: dict[str, _Choice] = {}

    def for_task(self, task: Task) -> Affinity:
        """Returns the `Affinity` of a task: the nodes that have the data of each of its volumes.

        The task uses its replica's own copy of a volume if there is one, and otherwise a copy that it can share with
        other tasks.
        """
        needs = []
        is_own = False
        lost = ""
        for volume in self._volumes:
            own = self._nodes.volumes.own_node(volume, task)
            # A task has the name of an anonymous volume only if it needs the data, even with `x-orch.volume: any`.
            is_tied = self._follows_data or volume in task.anonymous_volumes.values()
            if own in self._nodes.infos and (is_tied or self._follows_transfer(task, volume, own)):
                needs.append((volume, frozenset({own})))
                is_own = True
            elif self._follows_data and (copy := self._lost.get(volume)):
                needs.insert(0, (volume, frozenset({copy.node_id})))
                advice = loss_advice(volume, has_standby=self._has_standby(copy))
                lost = f"volume {volume} was lost with {copy.node_name or 'its node'}; {advice}"
            elif self._follows_data and (nodes := self._choice(volume).nodes_for(task.slot)):
                needs.append((volume, nodes))
        return Affinity(tuple(needs), is_own, lost)

    @cached_property
    def _lost(self) -> dict[str, VolumeCopy]:
        """The copies of the task's volumes that were lost when their node was removed, by volume name.

        This includes copies still recorded as current, because the record is updated only shortly after the removal.
        """
        copies = (copy for volume in self._volumes for copy in self._nodes.volumes.copies(volume).values())
        gone = (copy for copy in copies if copy.node_id not in self._nodes.infos)
        return {copy.volume: copy for copy in gone if copy.state in (CURRENT, LOST)}

    @cached_property
    def _copies(self) -> list[VolumeCopy]:
        """The copies of the task's volumes that are locked or not current.

        Ordinary current copies are left out, because a global service can have one on every node.
        """
        return [
            copy
            for volume in self._volumes
            for copy in self._nodes.volumes.locked_or_not_current.get(volume, {}).values()
        ]

    @cached_property
    def locked(self) -> dict[str, str]:
        """The nodes on which one of the volumes is being moved, converted or restored, as {node ID: message}."""
        found = {}
        for copy in self._copies:
            if target := copy.lock.target_node_id:
                path = f"from {self._name(copy.node_id)} to {self._name(target)}"
                found[copy.node_id] = found[target] = f"volume {copy.volume} is being moved {path}"
            elif copy.HasField("lock"):
                verb = "converted" if copy.state == CURRENT and not copy.lock.is_import else "restored"
                found[copy.node_id] = f"volume {copy.volume} is being {verb} on {self._name(copy.node_id)}"
        return found

    @cached_property
    def blocked(self) -> dict[str, str]:
        """The nodes whose copy of one of the volumes must not be mounted, as {node ID: reason}.

        Such a copy is stale, diverged, orphaned, locked by a transfer, or on a disk that has failed. A task that was
        sent to a failed disk would only use up its restart attempts and lengthen its restart delay.
        """
        found = {}
        for node_id, failed_node in self._nodes.with_failed_disk.items():
            for volume in self._volumes:
                copy = self._nodes.volumes.copies(volume).get(node_id)
                if copy is not None and (failure := disk_failure(failed_node, with_pool=copy.is_subvolume)):
                    advice = self._recovery_advice(volume, self._nodes.infos[node_id])
                    found[node_id] = f"volume {volume} is on {self._name(node_id)}, where {failure} ({advice})"
        for copy in self._copies:
            node = self._name(copy.node_id)
            remove = f"remove it: orch volume rm --node {node} {copy.volume}"
            if copy.state == STALE:
                found[copy.node_id] = f"stale copy of volume {copy.volume} ({remove})"
            elif copy.state == DIVERGED:
                save = f"save it: {export_command(copy.volume, node)}"
                found[copy.node_id] = f"diverged copy of volume {copy.volume} ({save}; {remove})"
            elif copy.state == ORPHANED:
                use = f"use it: orch volume create --node {node} {copy.volume}"
                found[copy.node_id] = f"orphaned copy of volume {copy.volume} ({use}; {remove})"
        return found | self.locked

    @cached_property
    def unfit(self) -> dict[str, str]:
        """The nodes that cannot take a task whose volumes do not tie it to a node, as {node ID: reason}.

        These are the `blocked` nodes, and the nodes without a btrfs pool if a new btrfs volume would be created there.
        """
        found = {}
        index = self._nodes.volumes
        for volume in self._volumes:
            if not is_on_btrfs(index.policies(volume)):
                continue
            data_nodes = {site.node_id for site in index.sites(volume)}
            for key, info in self._nodes.infos.items():
                if key not in data_nodes and (problem := pool_problem(info.node)):
                    found[key] = f"no btrfs for volume {volume} ({problem})"
        return found | self.blocked

    def preferred(self) -> list[str]:
        """Returns the IDs of the best nodes on which to create a task's new volumes, or none if all are equal.

        A new volume goes to a node that the other services which mount it can use too, even if their tasks start later.
        Among those nodes, it goes to a node on which a user has already created it.
        """
        if not self._follows_data:
            return []
        index = self._nodes.volumes
        infos = self._nodes.infos
        service_id = self._requirements.service_id
        services: dict[MountingService, None] = {}
        for volume in self._volumes:
            others = index.other_services(volume, service_id)
            if others and not index.sites(volume):
                services.update(dict.fromkeys(others))
        created = {copy.node_id for copy in self._copies if copy.state == UNUSED and copy.node_id in infos}
        wishes = [
            {key for key in infos if not first_violated(service.constraints, infos[key].node)} for service in services
        ]
        wishes += [
            {site.node_id for site in index.sites(volume)} for service in services for volume in sorted(service.volumes)
        ]
        wishes.append({key for key in created if service_id not in infos[key].by_service})
        if any(index.has_one_copy(volume, self._example) for volume in self._volumes):
            # Such a volume has a single copy, so one task is placed first and the other tasks join it.
            wishes.insert(0, infos.keys() - self.unfit.keys())
        if not any(wishes):
            return []
        best = {key for key, info in infos.items() if not first_rejection(self._requirements, info).reason}
        best -= self.unfit.keys() - self.blocked.keys()
        for wish in wishes:
            if best & wish:  # A preference that would leave no node is ignored.
                best &= wish
        return sorted(best)

    def waiting_reason(self, task: Task, affinity: Affinity) -> str:
        """Returns why a task must wait for its volumes, as a status message, or "" if it can be placed now."""
        if not affinity.needs:
            if self._awaits_predecessor(task):
                node = self._name(task.node_id)
                return f"waiting for volume {', '.join(self._volumes)} on {node}: the previous task is still stopping"
            # An import into a new volume has no data to wait for yet.
            filling = (copy for copy in self._copies if copy.state == UNUSED and copy.HasField("lock"))
            return next((f"waiting: {self.locked[copy.node_id]}" for copy in filling if self._follows_data), "")
        if affinity.lost:
            return f"waiting: {next(iter(self.locked.values()), affinity.lost)}"
        if not affinity.node_ids:
            return self._conflict(affinity)
        if is_standalone(task) and len(affinity.node_ids) > 1:
            nodes = ", ".join(sorted(map(self._name, affinity.node_ids)))
            return f"volume {affinity.needs[0][0]} has separate copies on {nodes}; choose one: orch run --node NODE"
        reasons = [self._obstacle(task, self._nodes.infos[node_id], affinity) for node_id in affinity.node_ids]
        return reasons[0] if all(reasons) else ""

    def refusals(self, affinity: Affinity) -> list[Refusal]:
        """Returns the reasons why the scheduler's filters reject the nodes that have a waiting task's volumes."""
        if affinity.lost:
            volume, data_nodes = affinity.needs[0]
            return [refusal("lost", "lost with its node", sorted(data_nodes), volume)]
        infos = (self._nodes.infos[node_id] for node_id in affinity.node_ids[: defaults.TASK_REFUSALS])
        rejections = {info.node.id: first_rejection(self._requirements, info) for info in infos}
        return [refusal(*each, [key], affinity.needs[0][0]) for key, each in rejections.items() if each.reason]

    def is_temporary(self, task: Task, affinity: Affinity) -> bool:
        """Returns whether a task's wait for its volumes may end without anyone's intervention.

        That is the case if it waits for a volume move, an import or a stopping task.
        """
        if self.locked or self._awaits_predecessor(task):
            return True
        leaving = self._nodes.volumes.leaving
        infos = (self._nodes.infos[node_id] for node_id in affinity.node_ids)
        return any(
            may_fit_after_stops(self._requirements, info) or info.has_predecessor_of(task, leaving) for info in infos
        )

    def _awaits_predecessor(self, task: Task) -> bool:
        """Returns whether a removed service still uses a global task's volumes on its node."""
        info = self._nodes.infos.get(task.node_id)
        return info is not None and info.has_predecessor_of(task, self._nodes.volumes.leaving)

    def _choice(self, volume: str) -> _Choice:
        if volume not in self._choices:
            self._choices[volume] = _Choice(volume, self._example, self._requirements, self._nodes)
        return self._choices[volume]

    def _follows_transfer(self, task: Task, volume: str, node_id: str) -> bool:
        """Returns whether a volume move or import ties a task to a node, although it normally ignores its volumes.

        That is the case while the transfer has locked the node's copy, and if the transfer restarted the task and the
        node can run it.
        """
        copy = self._nodes.volumes.copies(volume).get(node_id)
        info = self._nodes.infos[node_id]
        if copy is not None and copy.HasField("lock"):
            return True
        return volume in task.expected_volumes and not first_rejection(self._requirements, info).reason

    def _name(self, node_id: str) -> str:
        """Returns the name by which a suggested command can refer to a node: its hostname if unique, or its ID."""
        infos = self._nodes.infos
        name = infos[node_id].node.description.hostname if node_id in infos else ""
        return name if name and self._nodes.hostnames[name] == 1 else node_id

    def _has_standby(self, copy: VolumeCopy) -> bool:
        return bool(copy.standby.snapshot_id) and copy.standby.node_id in self._nodes.infos

    def _recovery_advice(self, volume: str, info: NodeInfo) -> str:
        """Returns advice on how to recover a volume when its node or its disk is unavailable."""
        index = self._nodes.volumes
        copy = index.copies(volume).get(info.node.id) or VolumeCopy()
        if self._has_standby(copy) and copy.is_leased:
            return "it fails over when its lease has ended, or orch status says why not"
        if self._has_standby(copy):
            return f"to continue from its standby: orch volume failover {volume}"
        if index.policies(volume).HasField("backup"):
            return f"to continue from its last backup: orch volume restore {volume}"
        if not index.is_protected(volume):
            return "it has no standby and no backup"
        return "it has no standby yet, and never starts empty"

    def _conflict(self, affinity: Affinity) -> str:
        places = ", ".join(f"{volume} on {self._name(min(nodes))}" for volume, nodes in affinity.needs)
        # Prefer to leave a volume where it is if a constraint ties one of its services there.
        mounting = partial(self._nodes.volumes.other_services, service_id="")
        tied = [nodes for volume, nodes in affinity.needs if any(service.constraints for service in mounting(volume))]
        _, first_nodes = affinity.needs[0]
        target = min(tied[0] if tied else first_nodes)
        stray = next(volume for volume, nodes in affinity.needs if target not in nodes)
        advice = f"bring them together: orch volume move {stray} {self._name(target)}"
        return f"its volumes are on different nodes ({places}); {advice}"

    def _obstacle(self, task: Task, info: NodeInfo, affinity: Affinity) -> str:
        volumes = [volume for volume, _ in affinity.needs]
        name, reason = first_rejection(self._requirements, info)
        # A node that returns may still run the task that this task replaces. A READY task does not start yet anyway.
        is_blocked = (
            may_fit_after_stops(self._requirements, info) if reason else task.desired_state != task_states.READY
        )
        is_stopping = is_blocked and affinity.is_own and info.is_stopping_slot_of(task)
        # A renamed service must not open the data while the old service still writes to it.
        is_stopping = is_stopping or (not reason and info.has_predecessor_of(task, self._nodes.volumes.leaving))
        if info.node.id in self.blocked:
            return f"waiting: {self.blocked[info.node.id]}"
        if not reason and not is_stopping:
            return ""
        node = self._name(info.node.id)
        move = f"orch volume move {volumes[0]} NODE"
        waiting = f"waiting for volume {', '.join(volumes)} on {info.node.description.hostname or node}"
        saved = list(filter(self._nodes.volumes.is_protected, volumes))
        if name == "ready":
            leave = f"to start elsewhere without the data: orch node drain --force {node}"
            if saved:
                leave = self._recovery_advice(saved[0], info)
            state = f"{reason}; to move the data: {move}" if task_states.node_is_up(info.node) else "down"
            if info.node.spec.availability == NODE_AVAILABILITY_DRAIN:
                state += f"; after maintenance: orch node activate {node}"
            return f"{waiting}, which is {state}; {leave}"
        if is_stopping:
            return f"{waiting}: the previous task is still stopping"
        if is_standalone(task) and name == "constraint":
            advice = f"run the container there: orch run --node {node} ...; or use orch volume export or {move}"
            return f"the data of volume {', '.join(volumes)} is on {node}; {advice}"
        leave = "" if is_standalone(task) or saved else "; to start elsewhere without it, set x-orch.volume: any"
        if all(volume in task.anonymous_volumes.values() for volume in volumes):
            leave = "; to start elsewhere without it: orch deploy --renew-anon-volumes"
        return f"{waiting} ({reason}); to move the data: {move}{leave}"
