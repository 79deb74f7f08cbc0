"""Adds the removal of services to a deploy. `releases.pending_removal` has the rules."""

from collections.abc import Sequence

from orch_manager.admission.quotas import check_quotas
from orch_manager.releases.migrations import running_migrations, wait_for_migrations
from orch_manager.releases.pending_removal import as_removed, is_worth_keeping, stop_first_reasons
from orch_manager.stacks.changes import route_changes
from orch_manager.stacks.dry_run import DryRun
from orch_manager.stacks.parts import Deployment
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_model.services.rollouts import is_undecided
from orch_proto.control_pb2 import CHANGE_KIND_REMOVE
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED, Service, Stack
from orch_rpc.errors import PolicyRefusal


def prune_services(
    reader: StoreReader, stack: Stack, pruned: Sequence[Service], result: Deployment, now_ms: int
) -> None:
    """Adds the removal of the `pruned` services, which are no longer in the stack file, to a deployment.

    Where possible, a service is only marked as pending removal, so that it keeps running until the release has
    succeeded. It is removed at once if it does nothing useful, conflicts with the new services, or uses resources that
    they need. A running migration always stays, because the new services wait for it. `result` must already contain
    the other services of the deploy.
    """
    written = [item for item in (*result.creates, *result.updates) if isinstance(item, Service)]
    migrations = {service.id for service in running_migrations(reader, pruned)}
    useful = [service for service in pruned if service.id not in migrations and is_worth_keeping(reader, service)]
    if not any(is_undecided(service) for service in written):
        # This deploy starts no rollout, but it may repeat a deploy that has not succeeded.
        is_open = stack.current.phase != ROLLOUT_PHASE_SUCCEEDED
        useful = [service for service in useful if service.is_pending_removal and is_open]
    reasons = stop_first_reasons(reader, useful, written)
    pending_removal = {service.id: service for service in useful if service.id not in reasons}
    removed = [as_removed(service, now_ms) for service in pruned if service.id not in pending_removal]
    reason = _lack_of_room(reader, [*removed, *written], [*pending_removal.values()], now_ms) if pending_removal else ""
    if reason:
        reasons |= dict.fromkeys(pending_removal, reason)
        pending_removal = {}
    for service in pruned:
        stays = service.id in pending_removal or service.id in migrations
        edited = copy_of(service) if stays else as_removed(service, now_ms)
        edited.is_pending_removal = stays
        if service.id in migrations:
            wait_for_migrations(reader, edited, [service], now_ms, is_rollback=False)
        if edited != service:
            result.updates.append(edited)
        result.note(CHANGE_KIND_REMOVE, edited, route_changes(service.spec, None))
        if service.id in migrations:
            result.changes[-1].remark = f"the release {edited.rollout.wait.message}"
        elif edited.is_pending_removal:
            result.changes[-1].remark = "pending removal: it runs until the release has succeeded"
        elif service.id in reasons:
            result.changes[-1].remark = f"it stops first, because {reasons[service.id]}"


def _lack_of_room(
    reader: StoreReader, written: Sequence[Service], pending_removal: Sequence[Service], now_ms: int
) -> str:
    """Returns why a deploy's services do not fit while those pending removal keep running, or "" if they do.

    The reason is either the team's quota, or the resources that the old services have reserved.
    """

    def unplaced(services: Sequence[Service]) -> int:
        return sum(plan.unplaced for plan in DryRun(reader, services, [each.id for each in services], now_ms).plans())

    try:
        check_quotas(reader, written, "cannot keep the pruned services")
    except PolicyRefusal:
        return "the release needs its share of the team's quota"
    tasks = (service.spec.task for service in pending_removal)
    if not any(task.resources.reservations.ByteSize() or task.container.device_requests for task in tasks):
        return ""
    beside = unplaced(written)
    if beside and unplaced([*(as_removed(service, now_ms) for service in pending_removal), *written]) < beside:
        return "the release needs the resources that it has reserved"
    return ""
