"""Admits the members of pods."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from orch_manager.state.pods import pod_services
from orch_manager.store.tables import StoreReader
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.canary import exclusive_volume
from orch_model.services.pods import TOO_LARGE, count_problem, partner_of, partner_problem, partners_of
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
    pods = _pods(reader, writes, what, pruned)
    return [warning for members in pods for warning in _admit_pod(members, written, what)]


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


def _admit_pod(pod: Sequence[ServiceSpec], written: Mapping[str, Service | None], what: str) -> list[str]:
    (owner, *sharers), members = pod, {spec.annotations.name: spec for spec in pod}
    absent, warnings = sorted(members.keys() - written.keys()), []
    for name in sorted(members.keys() & written.keys()):
        spec, old = members[name], (written[name] or Service()).spec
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
