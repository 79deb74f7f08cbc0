"""Turns the changes to the services of a pod into one rollout. See docs/decisions/0089-pods.md.

Revisions that must run together have the same *pod revision*, a number in `TaskSpec.pod_revision`. When one member of
the pod needs new tasks, every member gets a new number. That changes each member's task spec, so the ordinary rules for
a single service give every member a new revision, and a stable revision to roll back to.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from orch_manager.releases.pods import added_sidecars, is_given_up
from orch_manager.releases.rollback import rollback_spec
from orch_manager.state import task_states
from orch_manager.state.objects import copy_spec
from orch_manager.state.pods import pod_services, sidecars
from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services import effects
from orch_model.services.constraints import constraints_of, first_violated
from orch_model.services.modes import is_global
from orch_model.services.pods import is_pod_release, keeps_sidecar_target, pod_revision, sidecar_target, target_chain
from orch_model.services.releases import is_leaving
from orch_model.services.revisions import has_fallback
from orch_model.services.update_defaults import remove_inferred
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import FAILURE_ACTION_CONTINUE
from orch_rpc.errors import FailedPrecondition


class Member(NamedTuple):
    """A service of a pod, as a deploy or an update is about to write it."""

    #: The spec to store, which is edited in place.
    spec: ServiceSpec
    #: The stored service, or None if it is new.
    current: Service | None


def number_pods(reader: StoreReader, writes: Sequence[Member], pruned: Collection[str] = ()) -> list[Member]:
    """Sets the pod revision in the admitted specs of one stack's services.

    Returns:
        The pod members that are not among the `writes`, but must be written too because their specs have changed.
    """
    members = {write.spec.annotations.name: write for write in writes}
    unwritten: dict[str, Service] = {}
    for write in writes:
        for mate in _mates(reader, write):
            if name_of(mate) not in members and name_of(mate) not in pruned:
                unwritten[name_of(mate)] = mate
    members |= {name: Member(copy_spec(mate.spec), mate) for name, mate in unwritten.items()}
    for pod in group_pods(members):
        # A sidecar that is being removed still makes this a pod, because it keeps running beside the old tasks.
        if len(pod) > 1 or sidecars(reader, pod[0].spec):
            number = _revision_for(reader, pod)
            main = pod[0].spec
            if main.annotations.name not in unwritten or main.task.pod_revision != number:
                if main.annotations.name in unwritten:
                    remove_inferred(main)  # Only a deploy of the whole pod checks whether its members may overlap.
                _adopt_update_settings(pod)
            for member in pod:
                member.spec.task.pod_revision = number
    return [members[name] for name, mate in unwritten.items() if members[name].spec != mate.spec]


def join_pod(reader: StoreReader, new: Service) -> None:
    """Gives a service that is created outside a deploy the latest pod revision of the pod that it joins, if any."""
    mates = [mate for mate in pod_services(reader, new) if mate.id != new.id]
    new.spec.task.pod_revision = pod_revision(mates[0]) if mates else 0
    new.rollout.rolls_with_pod = bool(sidecar_target(new.spec.task))


def _mates(reader: StoreReader, write: Member) -> Iterator[Service]:
    """Yields the stored services in the pod of a written service.

    It leaves out services that are being removed, and a sidecar that was added by a revision which has been abandoned.
    """
    for mate in pod_services(reader, Service(spec=write.spec)):
        if is_leaving(mate):
            continue
        if write.current is None or not is_given_up(reader, mate):
            yield mate


def group_pods(members: dict[str, Member]) -> Iterator[list[Member]]:
    """Groups members by pod, with the main service first."""
    specs = {name: member.spec for name, member in members.items()}
    pods = {name: [member] for name, member in members.items() if not sidecar_target(member.spec.task)}
    for member in members.values():
        targets = target_chain(member.spec, specs)
        if targets and targets[-1] in pods:
            pods[targets[-1]].append(member)
    yield from pods.values()


def _adopt_update_settings(pod: Sequence[Member]) -> None:
    """Copies the update and rollback settings that only a sidecar sets to the main service, which governs the rollout.

    Settings that make a rollout riskier are not copied: the order, the failure ratio and ``failure_action: continue``.
    """
    main = pod[0].spec
    for sidecar in sorted((member.spec for member in pod[1:]), key=lambda spec: spec.annotations.name):
        for own, offered in ((main.update, sidecar.update), (main.rollback, sidecar.rollback)):
            taken = {"order", "max_failure_ratio", *(field.name for field, _ in own.ListFields())}
            if offered.failure_action == FAILURE_ACTION_CONTINUE:
                taken.add("failure_action")
            for field, value in offered.ListFields():
                if field.name not in taken:
                    setattr(own, field.name, value)


def _revision_for(reader: StoreReader, pod: Sequence[Member]) -> int:
    """Returns the pod revision for a pod's new specs.

    The current or the previous number is reused if it stands for the same task specs, so that its tasks keep running.
    """
    stored = [(spec, current) for spec, current in pod if current is not None]
    if not stored:
        return 0
    _, first = stored[0]
    has_new_revision = has_fallback(first) and is_pod_release(first)
    must_move = any(_must_move(reader, spec, current) for spec, current in stored)
    names = {name_of(current) for _, current in stored}
    left_out = [mate for mate in pod_services(reader, first) if name_of(mate) not in names]
    for number in (pod_revision(first), pod_revision(first.previous)):
        if any(pod_revision(mate) == number and is_given_up(reader, mate) for mate in left_out):
            continue  # Reusing this number would bring the abandoned sidecar back.
        # New limits or constraints normally need no new pods. During a rollout, they replace the new revision.
        may_adjust = number == pod_revision(first) and not (has_new_revision or must_move)
        if all(_is_in_revision(spec, current, number, may_adjust=may_adjust) for spec, current in stored):
            return number
    services = [current for _, current in stored]
    return 1 + max(max(each.highest_spec_version, pod_revision(each), pod_revision(each.previous)) for each in services)


def _must_move(reader: StoreReader, spec: ServiceSpec, service: Service) -> bool:
    """Returns whether the new constraints of a sidecar exclude a node on which one of its tasks runs."""
    constraints = constraints_of(spec.task)
    if not sidecar_target(spec.task) or is_global(service) or constraints == constraints_of(service.spec.task):
        return False
    live = filter(task_states.should_run, reader.find(Task, service_id=service.id))
    nodes = filter(None, (reader.get(Node, task.node_id) for task in live))
    return any(first_violated(constraints, node) for node in nodes)


def _is_in_revision(spec: ServiceSpec, service: Service, number: int, *, may_adjust: bool) -> bool:
    """Returns whether a new spec describes the same tasks as its service has in the pod revision `number`.

    With `may_adjust`, limits and placement may differ, because those changes are applied to running tasks.
    """
    old = service.spec if pod_revision(service) == number else service.previous.spec
    new = copy_spec(spec)
    new.task.pod_revision = number
    new.task.force_update = old.task.force_update
    return not effects.replaces_tasks(old, new) if may_adjust else effects.is_same_task_spec(old, new)


def rollbacks_of_mates(reader: StoreReader, service: Service, what: str) -> list[Member]:
    """Returns the other members of a service's pod, with the specs that a manual rollback of the service restores.

    Raises:
        FailedPrecondition: a member no longer has the revision that ran together with the restored revision.
    """
    if not is_pod_release(service) or not keeps_sidecar_target(service):
        return []
    restored = []
    added = added_sidecars(reader, service)
    for mate in pod_services(reader, service):
        is_left_out = is_leaving(mate) or mate in added
        if mate.id == service.id or is_left_out or not mate.HasField("previous"):
            continue
        if keeps_sidecar_target(mate) and pod_revision(mate.previous) != pod_revision(service.previous):
            stack = service.spec.annotations.labels.get(NAMESPACE_LABEL)
            reason = f"{name_of(mate)}, which is in its pod, has changed since"
            advice = f"roll back its stack: orch rollback {stack}" if stack else "update it instead"
            raise FailedPrecondition(what, reason, advice)
        restored.append(Member(rollback_spec(mate, f"{what} with {name_of(mate)}", force=True), mate))
    return restored
