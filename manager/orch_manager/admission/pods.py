"""Admission checks for pods, which consist of a main service and the sidecars that share its network namespace."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

from orch_manager.state.pods import pod_services
from orch_manager.store.tables import StoreReader
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.canary import exclusive_volume
from orch_model.services.pods import TOO_LARGE, count_problem, sidecar_target, sidecar_target_problem, target_chain
from orch_proto import defaults
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import UPDATE_ORDER_START_FIRST
from orch_rpc.errors import FailedPrecondition


def admit_pods(
    reader: StoreReader, writes: Sequence[tuple[ServiceSpec, Service | None]], what: str, pruned: Collection[str]
) -> list[str]:
    """Checks the pods that a request touches, and returns warnings for the user.

    The specs are modified in place: each sidecar gets the mode and replica count of its pod's main service.

    Raises:
        FailedPrecondition: a member is incompatible with the rest of its pod.
    """
    written = {spec.annotations.name: current for spec, current in writes}
    pods = _pods(reader, writes, what, pruned)
    return [warning for members in pods for warning in _admit_pod(members, written, what)]


def _pods(
    reader: StoreReader, writes: Sequence[tuple[ServiceSpec, Service | None]], what: str, pruned: Collection[str]
) -> Iterator[list[ServiceSpec]]:
    """Yields the member specs of each pod that a request touches, as they will be after the request.

    The main service comes first in each list.

    Raises:
        FailedPrecondition: a sidecar's target is invalid, or a pod has too many members.
    """
    written = {spec.annotations.name: current for spec, current in writes}
    for specs in _specs_by_stack(reader, writes, pruned):
        pods: dict[str, list[ServiceSpec]] = {}
        for name, spec in specs.items():
            targets = target_chain(spec, specs)
            if not targets:
                continue
            target, main = targets[0], targets[-1]
            is_new = name in written and sidecar_target((written[name] or Service()).spec.task) != target
            # A sidecar whose target has been removed can still be changed.
            if (is_new or target in specs) and (problem := sidecar_target_problem(spec, specs)):
                raise FailedPrecondition(what, f"service {name}: {problem}")
            pods.setdefault(main, []).append(spec)
            if len(pods[main]) >= defaults.POD_SERVICES:
                raise FailedPrecondition(what, f"service {name}: {TOO_LARGE}")
        yield from ([specs[name], *sidecars] for name, sidecars in pods.items() if name in specs)


def _specs_by_stack(
    reader: StoreReader, writes: Sequence[tuple[ServiceSpec, Service | None]], pruned: Collection[str]
) -> Iterable[dict[str, ServiceSpec]]:
    """Returns the specs that a request writes and those of the other remaining members of their pods.

    The result has one dictionary for each stack, keyed by service name.
    """
    specs = {}
    for spec, old in writes:
        for mate in pod_services(reader, Service(id=old.id if old else "", spec=spec)):
            if not mate.pending_delete and mate.spec.annotations.name not in pruned:
                specs[mate.spec.annotations.name] = mate.spec
    specs |= {spec.annotations.name: spec for spec, _ in writes}
    stacks: dict[str | None, dict[str, ServiceSpec]] = {}
    for name, spec in specs.items():
        stacks.setdefault(spec.annotations.labels.get(NAMESPACE_LABEL), {})[name] = spec
    return stacks.values()


def _admit_pod(pod: Sequence[ServiceSpec], written: Mapping[str, Service | None], what: str) -> list[str]:
    main, *sidecars = pod
    members = {spec.annotations.name: spec for spec in pod}
    starts_first = main.update.order == UPDATE_ORDER_START_FIRST
    warnings = []
    for name in sorted(members.keys() & written.keys()):
        spec, old = members[name], (written[name] or Service()).spec
        if spec is main:
            _keep_aliases(main, old, sidecars)
            continue
        unchanged = old.mode.replicated.replicas if written[name] else defaults.REPLICAS
        is_scaled = spec.mode != main.mode and spec.mode.replicated.replicas != unchanged
        if is_scaled and main.annotations.name not in written:
            raise FailedPrecondition(what, f"service {name}: {count_problem(spec)}")
        spec.mode.CopyFrom(main.mode)
        if spec.update.order == UPDATE_ORDER_START_FIRST and not starts_first:
            warnings.append(f"service {name} is replaced with its pod: set start-first on {main.annotations.name}")
    if starts_first or main.HasField("canary"):
        for spec in filter(exclusive_volume, sidecars):
            why = f"two tasks of {spec.annotations.name} would write to volume {exclusive_volume(spec)} during updates"
            advice = f"remove start-first and canary from {main.annotations.name}, or set start-first on both"
            raise FailedPrecondition(what, why, advice)
    return warnings


def _keep_aliases(main: ServiceSpec, old: ServiceSpec, sidecars: Iterable[ServiceSpec]) -> None:
    """Restores the sidecars' network aliases in the new spec of a pod's main service.

    The main service has its sidecars' names as aliases. Docker's clients do not know about this, so their updates would
    drop those aliases.
    """
    prefix = f"{main.annotations.labels.get(NAMESPACE_LABEL)}_"
    names = {spec.annotations.name.removeprefix(prefix) for spec in sidecars}
    earlier = {item.target: item.aliases for item in old.task.networks}
    for item in main.task.networks:
        lost = names.difference(item.aliases)
        item.aliases.extend(alias for alias in earlier.get(item.target, ()) if alias in lost)
