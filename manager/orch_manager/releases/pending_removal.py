"""Decides when the services that a deploy prunes are removed.

A pruned service is *pending removal*: it keeps running until the release has succeeded, so that a failed release leaves
it serving. It stops first only if the new services need something that it cannot share, such as a writable volume.
"""

from bisect import bisect_left
from collections.abc import Container, Iterable, Iterator, Sequence
from itertools import accumulate

from orch_manager.state import task_states
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.state.routes import note_last_route
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.canary import exclusive_volume
from orch_model.services.exclusive_resources import exclusive_resources, written_sources
from orch_model.services.modes import desired_tasks, is_dormant, is_job, is_scheduled, is_standalone
from orch_model.services.pods import keeps_sidecar_target, pod_revision, sidecar_target
from orch_model.services.revisions import has_fallback, is_stable, is_waiting
from orch_proto import defaults
from orch_proto.objects_pb2 import CAUSE_CRASH_LOOP, Service, Task
from orch_proto.specs_pb2 import ServiceSpec

_ROUTE_PORTS = "ports 80 and 443"


def is_worth_keeping(reader: StoreReader, service: Service) -> bool:
    """Returns whether a pruned service works, so that it should keep running in case the release fails."""
    if is_standalone(service) or is_job(service):
        return is_scheduled(service)
    if service.HasField("stable_revision"):
        return True
    tasks = reader.find(Task, service_id=service.id)
    return service.rollout.evaluation.cause != CAUSE_CRASH_LOOP and any(map(task_states.is_serving, tasks))


def stop_first_reasons(reader: StoreReader, pruned: Sequence[Service], written: Iterable[Service]) -> dict[str, str]:
    """Returns why pruned services cannot run beside the services in `written`, by the pruned service's ID."""
    #: For each exclusive resource, the name of the service that takes it over.
    new_services: dict[str, str] = {}
    pod_revisions: dict[str, int] = {}
    #: For each service that a sidecar leaves, why its pods cannot keep running without that sidecar.
    deserted: dict[str, str] = {}
    for service in written:
        pod_revisions[name_of(service)] = pod_revision(service)
        deserted.update(_deserted_targets(service, reader.get(Service, service.id) or Service()))
        # Two services that already share a resource can keep sharing it.
        before = _present_uses(reader.get(Service, service.id))
        new_services |= dict.fromkeys(_exclusive_uses(service.spec) - before, name_of(service))
        if service.spec.endpoint.routes:
            new_services[_ROUTE_PORTS] = "the cluster's proxy"
    ordered = sorted(f"{use}/" for use in new_services)
    reasons: dict[str, str] = {}
    for service in pruned:
        in_use = _exclusive_uses(service.spec)
        if has_fallback(service):
            in_use |= _exclusive_uses(service.previous.spec)
        published = {port.published_port for port in service.spec.endpoint.ports}
        if published & {defaults.HTTP_PORT, defaults.HTTPS_PORT}:
            in_use.add(_ROUTE_PORTS)
        target = sidecar_target(service.spec.task)
        if pod_revisions.get(target, pod_revision(service)) != pod_revision(service):
            in_use.discard(_place_in_pod(target))  # it stays in the old pods, and the new service joins the new ones
        if name_of(service) in deserted:
            reasons[service.id] = deserted[name_of(service)]
        if use := min(_clashes(in_use, new_services, ordered), default=""):
            reasons[service.id] = f"{new_services[use]} takes over {use}"
            for member in pod_services(reader, service):
                reasons.setdefault(member.id, f"it is in a pod with {name_of(service)}")
    return reasons


def _deserted_targets(sidecar: Service, stored: Service) -> Iterator[tuple[str, str]]:
    """Yields the names of the services whose pods lose a sidecar at once through this deploy, each with the reason."""
    former = sidecar_target(sidecar.previous.spec.task)
    oldest = sidecar_target(stored.previous.spec.task)
    if has_fallback(sidecar) and not keeps_sidecar_target(sidecar) and exclusive_volume(sidecar.spec):
        yield former, f"{name_of(sidecar)} leaves its pod with volume {exclusive_volume(sidecar.spec)}"
    if oldest not in ("", former, sidecar_target(sidecar.spec.task)):  # a service keeps only two revisions
        yield oldest, f"{name_of(sidecar)} no longer has the revision that ran in its pod"


def _present_uses(service: Service | None) -> set[str]:
    """Returns the exclusive resources that a service uses now. A revision without tasks uses none."""
    if service is None:
        return set()
    is_scaled_to_zero = desired_tasks(service) == 0 and not is_dormant(service) and not is_job(service)
    if is_scaled_to_zero:
        return set()
    has_waiting_revision = is_waiting(service) and not is_stable(service)
    return _exclusive_uses(service.previous.spec if has_waiting_revision else service.spec)


def _clashes(in_use: Iterable[str], wanted: Container[str], ordered: Sequence[str]) -> Iterator[str]:
    """Yields the wanted resources that are in use, including directories above or below one that is in use.

    `ordered` has the wanted resources in sorted order, each with a trailing slash.
    """
    for use in in_use:
        # In sorted order, a directory's contents come right after it. Reporting the first of them is enough.
        index = bisect_left(ordered, f"{use}/")
        if index < len(ordered) and ordered[index].startswith(f"{use}/"):
            yield ordered[index].removesuffix("/")
        for above in accumulate(use.split("/"), lambda parent, name: f"{parent}/{name}"):
            if above in wanted:
                yield above


def _place_in_pod(target: str) -> str:
    return f"its place in the pod of {target}"


def _exclusive_uses(spec: ServiceSpec) -> set[str]:
    """Returns descriptions of the resources that a service cannot share with the service that replaces it."""
    uses = {f"volume {source}" for source in written_sources(spec.task.container)}
    uses.update(exclusive_resources(spec))
    if target := sidecar_target(spec.task):
        uses.add(_place_in_pod(target))  # both would listen on the same ports
    if spec.HasField("schedule"):
        uses.add("its scheduled runs")
    return uses


def as_removed(service: Service, now_ms: int) -> Service:
    """Returns a copy of a service that is marked for deletion, so that its tasks stop now."""
    edited = copy_of(service)
    edited.pending_delete = True
    edited.is_pending_removal = False
    note_last_route(edited, service, now_ms)
    return edited


def finish_pending_removals(transaction: Transaction, services: Iterable[Service]) -> bool:
    """Removes the services that are pending removal. Returns whether the transaction has room left."""
    for service in services:
        if service.is_pending_removal and not service.pending_delete and transaction.has_room():
            transaction.stage(as_removed(service, transaction.now_unix_ms))
    return transaction.has_room()
