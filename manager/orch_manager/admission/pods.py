"""Admits the members of pods. Who may touch a pod is decided in `authorization`, which treats it as one service."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from orch_manager.authorization.ownership import owns, owns_name
from orch_manager.state.objects import referenced_ids
from orch_manager.state.pods import pod_services
from orch_manager.store.tables import StoreReader
from orch_model.access.confinement import escalations
from orch_model.access.privileges import required_by_container
from orch_model.access.task_access import socket_access
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.canary import exclusive_volume
from orch_model.services.pods import TOO_LARGE, count_problem, partner_of, partner_problem, partners_of
from orch_proto import defaults
from orch_proto.objects_pb2 import Config, Network, Secret, Service, Volume
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, UPDATE_ORDER_START_FIRST
from orch_rpc.errors import FailedPrecondition

_ALL_MEMBERS: Final = "deploy them all from one stack file, or remove the others first"


def admit_pods(
    reader: StoreReader, writes: Sequence[tuple[ServiceSpec, Service | None]], what: str, pruned: Collection[str]
) -> list[str]:
    """Checks the pods that a request touches, and gives each sharer its pod's replica count. Returns warnings.

    Raises:
        FailedPrecondition: a member does not suit the others.
    """
    written = {spec.annotations.name: current for spec, current in writes}
    pods = _pods(reader, writes, what, pruned)
    return [warning for members in pods for warning in _admit_pod(reader, members, written, what)]


def gaining_members(
    reader: StoreReader, writes: Sequence[tuple[ServiceSpec, Service | None]], pruned: Collection[str]
) -> set[str]:
    """Returns the names of the services whose pod gains privileges by an admitted request.

    Somebody with fewer rights may have written their earlier versions, or left a process in their tasks.
    """
    pods = _pods(reader, writes, "", pruned)
    return {name for members in pods for name in _gaining(reader, members, with_grants=True)}


def _pods(
    reader: StoreReader, writes: Sequence[tuple[ServiceSpec, Service | None]], what: str, pruned: Collection[str]
) -> Iterator[list[ServiceSpec]]:
    """Yields the members of each pod that a request touches, as they will be. The owner comes first."""
    written = {spec.annotations.name: current for spec, current in writes}
    stored = (
        mate for spec, old in writes for mate in pod_services(reader, Service(id=old.id if old else "", spec=spec))
    )
    kept = [mate.spec for mate in stored if not mate.pending_delete and mate.spec.annotations.name not in pruned]
    stacks: dict[str | None, dict[str, ServiceSpec]] = {}
    for spec in {spec.annotations.name: spec for spec in (*kept, *(spec for spec, _ in writes))}.values():
        stacks.setdefault(spec.annotations.labels.get(NAMESPACE_LABEL), {})[spec.annotations.name] = spec
    for specs in stacks.values():
        pods: dict[str, list[ServiceSpec]] = {}
        for name, spec in specs.items():
            if partners := partners_of(spec, specs):
                is_new = name in written and partner_of((written[name] or Service()).spec.task) != partners[0]
                if (is_new or partners[0] in specs) and (problem := partner_problem(spec, specs)):
                    raise FailedPrecondition(what, f"service {name}: {problem}")
                pods.setdefault(partners[-1], []).append(spec)
                if len(pods[partners[-1]]) >= defaults.POD_SERVICES:
                    raise FailedPrecondition(what, f"service {name}: {TOO_LARGE}")
        yield from ([specs[name], *sharers] for name, sharers in pods.items() if name in specs)


def _admit_pod(
    reader: StoreReader, pod: Sequence[ServiceSpec], written: Mapping[str, Service | None], what: str
) -> list[str]:
    (owner, *sharers), members = pod, {spec.annotations.name: spec for spec in pod}
    absent, warnings = sorted(members.keys() - written.keys()), []
    for name in sorted(members.keys() & written.keys()):
        spec, old = members[name], (written[name] or Service()).spec
        before = _reach(old) if partner_of(old.task) == partner_of(spec.task) else set()
        # A user with fewer rights may have written the other members before this one gained privileges.
        if absent and _reach(spec) - before:
            why = (
                f"service {name} would get privileges, mounts or networks that {', '.join(absent)} in its pod can reach"
            )
            raise FailedPrecondition(what, why, _ALL_MEMBERS)
        if spec is owner:
            _keep_aliases(owner, old, sharers)
            continue
        unchanged = old.mode.replicated.replicas if written[name] else defaults.REPLICAS
        is_scaled = spec.mode != owner.mode and spec.mode.replicated.replicas != unchanged
        if is_scaled and owner.annotations.name in absent:
            raise FailedPrecondition(what, f"service {name}: {count_problem(spec)}")
        spec.mode.CopyFrom(owner.mode)
        if spec.update.order == UPDATE_ORDER_START_FIRST != owner.update.order:
            warnings.append(f"service {name} is replaced with its pod: set start-first on {owner.annotations.name}")
    if absent and (gaining := sorted(_gaining(reader, pod).intersection(absent))):
        names = ", ".join(sorted(members.keys() & written.keys()))
        why = (
            f"service {names} would bring privileges or foreign objects that {', '.join(gaining)} in its pod can reach"
        )
        raise FailedPrecondition(what, why, _ALL_MEMBERS)
    if owner.update.order == UPDATE_ORDER_START_FIRST or owner.HasField("canary"):
        for spec in filter(exclusive_volume, sharers):
            why = f"two tasks of {spec.annotations.name} would write to volume {exclusive_volume(spec)} during updates"
            advice = f"remove start-first and canary from {owner.annotations.name}, or set start-first on both"
            raise FailedPrecondition(what, why, advice)
    return warnings


def _keep_aliases(owner: ServiceSpec, old: ServiceSpec, sharers: Iterable[ServiceSpec]) -> None:
    """Keeps the names that lead to the owner's sharers. Docker's clients know nothing of them."""
    prefix = f"{owner.annotations.labels.get(NAMESPACE_LABEL)}_"
    names = {spec.annotations.name.removeprefix(prefix) for spec in sharers}
    earlier = {item.target: item.aliases for item in old.task.networks}
    for item in owner.task.networks:
        lost = names.difference(item.aliases)
        item.aliases.extend(alias for alias in earlier.get(item.target, ()) if alias in lost)


def _gaining(reader: StoreReader, pod: Sequence[ServiceSpec], *, with_grants: bool = False) -> set[str]:
    """Returns the names of the stored members whose present pod lacks some privilege of this one."""

    def privileges(specs: Iterable[ServiceSpec]) -> set[object]:
        return {item for spec in specs for item in (*_privileges(reader, spec), *list(spec.task.grants) * with_grants)}

    after = privileges(pod)
    stored = (service for spec in pod if after for service in reader.find(Service, name=spec.annotations.name))
    return {
        service.spec.annotations.name
        for service in stored
        if after - privileges(mate.spec for mate in pod_services(reader, service))
    }


def _privileges(reader: StoreReader, spec: ServiceSpec) -> Iterator[object]:
    """Yields what a service has that a user who is limited to its stack may lack."""
    task, stack = spec.task, spec.annotations.labels.get(NAMESPACE_LABEL, spec.annotations.name)
    yield from (*required_by_container(task.container), *escalations(task))
    yield from filter(None, [socket_access(task.container)])
    used: Iterator[Any] = (reader.get(kind, key) for key in referenced_ids(task) for kind in (Network, Secret, Config))
    yield from (item.id for item in used if item and not owns(reader, stack, item))
    volumes = (mount.source for mount in task.container.mounts if mount.type == MOUNT_TYPE_VOLUME and mount.source)
    yield from (name for name in volumes if not owns_name(reader, stack, Volume, name))


def _reach(spec: ServiceSpec) -> set[str]:
    """Returns what can make a service off limits to a user who may deploy its stack."""
    task = spec.task
    used = (*(item.target for item in task.networks), *(item.source for item in task.container.mounts))
    return {*required_by_container(task.container), *escalations(task), *filter(None, used)}
