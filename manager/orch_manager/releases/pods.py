"""Makes the services of a pod share one rollout.

The main service runs the rollout, and each sidecar stores a copy of its update. `pod_revisions` gives all members a new
revision together. See docs/decisions/0089-pods.md.
"""

from collections.abc import Iterator, Sequence

from orch_manager.releases.dependencies import Readiness, ServiceLookup, obstacle
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_model.services.pods import is_pod_release, keeps_sidecar_target, pod_revision, sidecar_target
from orch_model.services.releases import is_leaving
from orch_model.services.revisions import AnyRevision, has_fallback, is_waiting
from orch_model.services.rollout_status import start_evaluation
from orch_model.services.rollouts import copy_update, has_unfinished_update
from orch_proto.objects_pb2 import WAIT_REASON_SIDECAR_TARGET, Service, Task, Wait


def rollout_members(reader: StoreReader, service: Service) -> list[Service]:
    """Returns the services that share a rollout with `service`, starting with the main service, which runs it.

    A service that rolls out on its own is the only element.
    """
    main, *sidecars = pod_services(reader, service)
    is_main_gone = main.pending_delete or sidecar_target(main.spec.task)
    if not sidecars or is_main_gone:
        return [service]
    members = [main]
    for sidecar in sidecars:
        is_left_out = is_leaving(sidecar) or sidecar.rollout.wait.reason == WAIT_REASON_SIDECAR_TARGET
        follows_main = sidecar.rollout.rolls_with_pod and pod_revision(sidecar) == pod_revision(main)
        if follows_main and not is_left_out:
            members.append(sidecar)
    return members if any(member.id == service.id for member in members) else [service]


def steered_service(reader: StoreReader, service: Service) -> Service:
    """Returns the service to pause, resume or promote when a user names `service`: its main service, or itself."""
    return rollout_members(reader, service)[0]


def revision_beside(target: Task, sidecar: Service) -> AnyRevision | None:
    """Returns the revision of a sidecar to run beside the task `target`, or None if that pod has no such sidecar."""
    revisions: tuple[AnyRevision, ...] = (sidecar, sidecar.previous)
    for revision in revisions:
        task = revision.spec.task
        if sidecar_target(task) == target.service_name and task.pod_revision == target.spec.pod_revision:
            return revision
    # Pods of a replaced revision keep serving until they are replaced. A sidecar that was added later never joins them.
    was_in_pod = sidecar_target(sidecar.previous.spec.task) == target.service_name
    if was_in_pod and has_fallback(sidecar) and not sidecar.is_pending_removal:
        return sidecar.previous
    return None


def with_rollout_of(sidecar: Service, main: Service, now_ms: int) -> Service:
    """Returns a copy of a sidecar that has the current update of its pod's main service."""
    edited = copy_of(sidecar)
    if not has_unfinished_update(sidecar) and not has_unfinished_update(main):
        return edited
    is_other_update = sidecar.rollout.update.started_at_unix_ms != main.rollout.update.started_at_unix_ms
    if has_unfinished_update(main) and is_other_update:
        start_evaluation(edited, now_ms)
    copy_update(main, edited)
    return edited


def rollback_obstacle(members: Sequence[Service]) -> str:
    """Returns why the members of a rollout cannot be rolled back automatically, or an empty string if they can."""
    for member in members:
        target = sidecar_target(member.previous.spec.task)
        if target and not keeps_sidecar_target(member) and has_fallback(member):
            return f"a return to the pod of {target} must be admitted, so roll back manually"
        if is_pod_release(members[0]) and is_pod_release(member) and keeps_sidecar_target(member):
            was_in_stable_pod = pod_revision(member.previous) == pod_revision(members[0].previous)
            if was_in_stable_pod and not has_fallback(member):
                return f"the previous revision of {name_of(member)} never succeeded"
    return ""


def added_sidecars(reader: StoreReader, service: Service) -> list[Service]:
    """Returns the sidecars that a pod's new revision has added. They have no earlier revision to roll back to."""
    main, *sidecars = rollout_members(reader, service)
    if not (has_fallback(main) and is_pod_release(main)):
        return []

    def is_added(sidecar: Service) -> bool:
        was_in_stable_pod = keeps_sidecar_target(sidecar) and pod_revision(sidecar.previous) == pod_revision(
            main.previous
        )
        return not (was_in_stable_pod or sidecar.HasField("stable_revision"))

    return list(filter(is_added, sidecars))


def as_given_up(sidecar: Service) -> Service:
    """Returns a copy of one of the `added_sidecars` that is pending removal, because its pod is rolling back.

    It keeps running until the pods of the new revision have been replaced.
    """
    edited = copy_of(sidecar)
    edited.is_pending_removal = bool(sidecar.stack_id)  # only a stack's release completes a pending removal
    return edited


def is_given_up(reader: StoreReader, service: Service) -> bool:
    """Returns whether a service is a sidecar that has never worked and whose pod is back at an earlier revision."""
    if service.HasField("stable_revision") or not sidecar_target(service.spec.task):
        return False
    return pod_revision(service) > pod_revision(pod_services(reader, service)[0])


def waiting_together(reader: StoreReader, service: Service) -> list[Service]:
    """Returns the members of a pod that wait for their dependencies together with `service`, including itself.

    A sidecar that is new to the pod waits on its own, and joins the running pods afterwards.
    """
    main, *sidecars = rollout_members(reader, service)
    members = [main, *(sidecar for sidecar in sidecars if is_waiting(sidecar) and sidecar.HasField("previous"))]
    is_together = is_waiting(main) and any(member.id == service.id for member in members)
    return members if is_together else [service]


def pod_obstacle(reader: StoreReader, members: Sequence[Service], find: ServiceLookup) -> Wait | None:
    """Returns the first dependency outside the pod that any of `members` still needs, or None if all are ready."""
    names = set(map(name_of, members))

    def find_outside(name: str) -> tuple[Service, Readiness] | None:
        found = None if name in names else find(name)
        if found is None:
            return None
        other, _ = found
        if not is_waiting(other) or len(waiting_together(reader, other)) == 1:
            return found
        # A migration may depend on one member while another member depends on it. It then runs against the stable pods.
        return found if names.isdisjoint(_awaited_names(reader, other)) else None

    for member in members:
        if wait := obstacle(member, find_outside):
            return wait
    return None


def _awaited_names(reader: StoreReader, service: Service) -> Iterator[str]:
    """Yields the names of the services that a waiting service needs, directly or through others that wait."""
    queue = [service]
    seen = set[str]()
    for each in queue:
        names = {item.service for member in waiting_together(reader, each) for item in member.spec.depends_on}
        for name in names - seen:
            seen.add(name)
            queue += filter(is_waiting, reader.find(Service, name=name))
            yield name
