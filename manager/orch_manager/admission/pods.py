"""Admits the members of pods. Who may touch a pod is decided in `authorization`, which treats it as one service."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from orch_manager.state.pods import pod_services
from orch_manager.store.tables import StoreReader
from orch_model.access.confinement import escalations
from orch_model.access.privileges import required_by_container
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.canary import exclusive_volume
from orch_model.services.pods import count_problem, partner_of, partner_problem, partners_of
from orch_proto import defaults
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import UPDATE_ORDER_START_FIRST
from orch_rpc.errors import FailedPrecondition


def admit_pods(
    reader: StoreReader, writes: Sequence[tuple[ServiceSpec, Service | None]], what: str, pruned: Collection[str]
) -> list[str]:
    """Checks the pods that a request touches, and gives each sharer its pod's replica count. Returns warnings.

    Raises:
        FailedPrecondition: a member does not suit the others.
    """
    written = {spec.annotations.name: current for spec, current in writes}
    stored = (
        mate for spec, old in writes for mate in pod_services(reader, Service(id=old.id if old else "", spec=spec))
    )
    kept = [mate.spec for mate in stored if not mate.pending_delete and mate.spec.annotations.name not in pruned]
    stacks: dict[str | None, dict[str, ServiceSpec]] = {}
    for spec in {spec.annotations.name: spec for spec in (*kept, *(spec for spec, _ in writes))}.values():
        stacks.setdefault(spec.annotations.labels.get(NAMESPACE_LABEL), {})[spec.annotations.name] = spec
    warnings: list[str] = []
    for specs in stacks.values():
        pods: dict[str, list[ServiceSpec]] = {}
        for name, spec in specs.items():
            if partners := partners_of(spec, specs):
                is_new = name in written and partner_of((written[name] or Service()).spec.task) != partners[0]
                if (is_new or partners[0] in specs) and (problem := partner_problem(spec, specs)):
                    raise FailedPrecondition(what, f"service {name}: {problem}")
                pods.setdefault(partners[-1], []).append(spec)
        for name, sharers in pods.items():
            if name in specs:
                warnings += _admit_pod(specs[name], sharers, written, what)
    return warnings


def _admit_pod(
    owner: ServiceSpec, sharers: Sequence[ServiceSpec], written: Mapping[str, Service | None], what: str
) -> list[str]:
    members = {spec.annotations.name: spec for spec in (owner, *sharers)}
    absent, warnings = sorted(members.keys() - written.keys()), []
    for name in sorted(members.keys() & written.keys()):
        spec, old = members[name], (written[name] or Service()).spec
        before = _reach(old) if partner_of(old.task) == partner_of(spec.task) else set()
        # Somebody with fewer rights may have written the others, while this one had less to offer.
        if absent and _reach(spec) - before:
            why = (
                f"service {name} would get privileges, mounts or networks that {', '.join(absent)} in its pod can reach"
            )
            raise FailedPrecondition(what, why, "deploy them all from one stack file, or remove the others first")
        if spec is owner:
            continue
        unchanged = old.mode.replicated.replicas if written[name] else defaults.REPLICAS
        is_scaled = spec.mode != owner.mode and spec.mode.replicated.replicas != unchanged
        if is_scaled and owner.annotations.name in absent:
            raise FailedPrecondition(what, f"service {name}: {count_problem(spec)}")
        spec.mode.CopyFrom(owner.mode)
        if spec.update.order == UPDATE_ORDER_START_FIRST != owner.update.order:
            warnings.append(f"service {name} is replaced with its pod: set start-first on {owner.annotations.name}")
    if owner.update.order == UPDATE_ORDER_START_FIRST or owner.HasField("canary"):
        for spec in filter(exclusive_volume, sharers):
            why = f"two tasks of {spec.annotations.name} would write to volume {exclusive_volume(spec)} during updates"
            advice = f"remove start-first and canary from {owner.annotations.name}, or set start-first on both"
            raise FailedPrecondition(what, why, advice)
    return warnings


def _reach(spec: ServiceSpec) -> set[str]:
    """Returns what can make a service off limits to a user who may deploy its stack."""
    task = spec.task
    used = (*(item.target for item in task.networks), *(item.source for item in task.container.mounts))
    return {*required_by_container(task.container), *escalations(task), *filter(None, used)}
