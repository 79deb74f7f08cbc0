"""Formats the rows of service lists."""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final, NamedTuple

from orch_cli.errors import note
from orch_cli.output.listing import Column, Listing, short_id
from orch_cli.output.tasks import format_ports
from orch_model.job_runs import describe_schedule, is_between_runs
from orch_model.services.canary import has_canary
from orch_model.services.job_completions import SlotState
from orch_model.services.modes import desired_tasks, is_job, is_stopped, start_command
from orch_model.services.revisions import is_waiting
from orch_model.services.rollouts import update_state
from orch_proto.control_pb2 import TaskCounts
from orch_proto.objects_pb2 import Service
from orch_proto.types_pb2 import UPDATE_STATE_PAUSED, UPDATE_STATE_ROLLBACK_PAUSED
from orch_support.text import natural_key


class _CountedService(NamedTuple):
    service: Service
    counts: TaskCounts


SERVICES: Final = Listing[_CountedService](
    columns=(
        Column("ID", "ID", lambda each: each.service.id, shorten=short_id),
        Column("Name", "NAME", lambda each: each.service.spec.annotations.name),
        Column("Mode", "MODE", lambda each: mode_name(each.service)),
        Column("Replicas", "REPLICAS", lambda each: replicas_text(each.service, each.counts)),
        Column("Image", "IMAGE", lambda each: each.service.spec.task.container.image.partition("@")[0]),
        Column(
            "Ports", "PORTS", lambda each: format_ports(each.service.endpoint.ports or each.service.spec.endpoint.ports)
        ),
    ),
    quiet="ID",
)


_PAUSES: Final = {UPDATE_STATE_PAUSED: "update paused", UPDATE_STATE_ROLLBACK_PAUSED: "rollback paused"}


def mode_name(service: Service) -> str:
    """Returns ``replicated``, ``global``, ``replicated job`` or ``global job``."""
    return (service.spec.mode.WhichOneof("mode") or "replicated").replace("_", " ")


def replicas_text(service: Service, counted: TaskCounts) -> str:
    """Formats the REPLICAS column: ``2/3``, ``3/3 (1 up to date)``, or ``1/1 (3/5 completed)`` for a job."""
    running = counted.running
    if is_stopped(service) and not service.reconcile_error:
        return f"{running}/0 (stopped)"
    if service.rollout.is_skipped and not service.reconcile_error:
        return f"{running}/0 ({service.rollout.wait.message or 'completed earlier'})"
    suffix = "".join(f" ({remark})" for remark in _remarks(service, counted))
    if is_between_runs(service):
        return f"{running}/0 ({describe_schedule(service)}){suffix}"
    if is_job(service):
        counts = {state: counted.job_slots.get(state.value, 0) for state in SlotState}
        failed = f", {counts[SlotState.FAILED]} failed" if counts[SlotState.FAILED] else ""
        completed = f"{counts[SlotState.COMPLETED]}/{desired_tasks(service) or 0} completed"
        return f"{running}/{counts[SlotState.ACTIVE]} ({completed}{failed}){suffix}"
    return f"{running}/{max((desired_tasks(service) or 0) - counted.completed, 0)}{suffix}"


def _remarks(service: Service, counted: TaskCounts) -> Iterator[str]:
    if notes := ", ".join(_task_notes(service, counted)):
        yield notes
    if limit := service.spec.task.placement.max_replicas_per_node:
        yield f"max {limit} per node"
    if is_waiting(service):
        yield service.rollout.wait.message
    if service.reconcile_error:
        yield f"reconcile error: {service.reconcile_error}"


def _task_notes(service: Service, counted: TaskCounts) -> Iterator[str]:
    if has_canary(service) and not is_waiting(service):
        yield f"{counted.up_to_date} canary"
    else:
        if counted.up_to_date + counted.stopping < counted.running:
            yield f"{counted.up_to_date} up to date"
        if service.idle_since_unix_ms:
            yield "idle"
    if counted.completed:
        yield f"{counted.completed} completed"
    if service.is_pending_removal:
        yield "pending removal"
    if counted.stopping:
        yield f"{counted.stopping} stopping"
    if counted.unreachable:
        yield f"{counted.unreachable} unreachable"
    if update_state(service) in _PAUSES:
        yield _PAUSES[update_state(service)]


def service_rows(
    services: Iterable[Service], counts: Mapping[str, TaskCounts], *, no_trunc: bool = False
) -> list[dict[str, str]]:
    """Returns a row for each service, sorted by name."""
    ordered = sorted(services, key=lambda service: natural_key(service.spec.annotations.name))
    return SERVICES.rows((_CountedService(service, counts[service.id]) for service in ordered), no_trunc=no_trunc)


def note_without_tasks(services: Iterable[Service]) -> None:
    """Prints a note for each stopped or idle service, which says why it has no tasks and how it starts."""
    for service in services:
        name = service.spec.annotations.name
        if is_stopped(service):
            note(f"{name} is stopped. `{start_command(service)}` starts it.")
        elif service.idle_since_unix_ms:
            note(f"{name} is idle and has no tasks. A request to one of its routes starts it.")
