"""Makes a deploy or a rollback wait for a running migration, which could leave a database half changed if it stopped.

A *migration* is a job without a schedule, or a one-shot service that another service awaits with
``service_completed_successfully``. A change that would stop one is stored at once, but its rollout waits until the
running tasks have exited, whether they succeed or fail. A task that fails is not retried.

`Wait.migrations` names the awaited services. A service waits for its own earlier run, and for the migrations that are
no longer in the stack file, because a new service may be such a migration under a new name. A database
waits for the migrations that depend on it.
"""

from collections.abc import Iterable, Sequence
from functools import cache, partial
from typing import Final

from orch_manager.releases.completed_work import may_complete
from orch_manager.releases.dependencies import UNCHECKED, awaited_to_complete, with_obstacle
from orch_manager.releases.pending_removal import as_removed
from orch_manager.state import task_states
from orch_manager.state.queries import name_of
from orch_manager.store.tables import StoreReader
from orch_model.services.modes import is_job, is_scheduled
from orch_model.services.revisions import is_stable, is_waiting
from orch_model.services.rollouts import RolloutEvent, set_wait, transition
from orch_model.templates.placeholders import slot_name
from orch_proto.objects_pb2 import WAIT_REASON_MIGRATION, Node, Service, Task, Wait

#: The most tasks that the message of a wait lists at a time.
_NAMED_TASKS: Final = 5


def running_migrations(reader: StoreReader, services: Iterable[Service]) -> list[Service]:
    """Returns those of `services` that are migrations and have a running task."""
    awaited_names = cache(partial(_awaited_names, reader))
    found = []
    for service in services:
        if service.pending_delete or is_scheduled(service):
            continue
        is_migration = is_job(service) or (
            may_complete(service) and name_of(service) in awaited_names(service.stack_id)
        )
        if is_migration and any(map(task_states.has_live_process, reader.find(Task, service_id=service.id))):
            found.append(service)
    return found


def _awaited_names(reader: StoreReader, stack_id: str) -> set[str]:
    """Returns the names of the services whose completion a service of a stack depends on, or is waiting for."""
    names: set[str] = set()
    for service in reader.find(Service, stack_id=stack_id):
        names.update(service.rollout.wait.migrations, awaited_to_complete(service.spec))
    return names


def _depends_on(migration: Service, service: Service) -> bool:
    """Returns whether a migration has a service, which is usually its database, in its ``depends_on``."""
    return any(dependency.service == name_of(service) for dependency in migration.spec.depends_on)


def migrations_using(reader: StoreReader, service: Service, migrations: Iterable[Service]) -> list[Service]:
    """Returns those of `migrations` that an update of `service` would interrupt, because they depend on it.

    There are none while the service is down, because a migration may then be waiting for the update that repairs it.
    """
    dependents = [each for each in migrations if _depends_on(each, service)]
    is_up = bool(dependents) and any(map(task_states.is_serving, reader.find(Task, service_id=service.id)))
    return dependents if is_up else []


def is_finishing_migration(service: Service) -> bool:
    """Returns whether a service waits for its own earlier run, which may finish but gets no new task."""
    return name_of(service) in service.rollout.wait.migrations


def awaited_migration_tasks(reader: StoreReader, stack_id: str) -> list[Task]:
    """Returns the tasks of a stack's replaced or pruned migrations, which a forced deploy stops.

    The rollout still waits until they have exited, so that two runs never overlap.
    """
    finishing = filter(is_finishing_migration, reader.find(Service, stack_id=stack_id))
    return [task for service in finishing for task in _unfinished_tasks(reader, service, service)]


def wait_for_migrations(
    reader: StoreReader, edited: Service, migrations: Sequence[Service], now_ms: int, *, is_rollback: bool
) -> Wait | None:
    """Makes a service wait if its change would stop a running migration, or start a new run beside one.

    Args:
        reader: The state before the change.
        edited: The new version of a service, which is modified.
        migrations: The `running_migrations` to consider: the service itself, those that depend on it, and those that
            its stack file has dropped.
        now_ms: The time of the change, in Unix milliseconds.
        is_rollback: Whether the change is a rollback, which restores a server at once unless a migration needs it.

    Returns:
        The new wait, or None if the service has no migration to wait for.
    """
    if is_scheduled(edited):
        return None
    stored = reader.get(Service, edited.id)
    awaited = [each for each in migrations if each.id == edited.id]  # The message names these first.
    gets_new_tasks = stored is None or stored.spec_version != edited.spec_version or is_waiting(stored)
    if gets_new_tasks and not (edited.rollout.is_skipped or edited.is_pending_removal):
        runs_once = is_job(edited) or may_complete(edited)
        awaits_all = runs_once or not (is_rollback or is_stable(edited))
        awaited += [each for each in migrations if each.id != edited.id and (awaits_all or _depends_on(each, edited))]
    wait = _wait_for(reader, edited, awaited)
    if wait is not None:
        wait.since_unix_ms = edited.rollout.wait.since_unix_ms or now_ms
        # A rollback must not be left waiting for the rollout of a dependency afterwards.
        wait.accepts_stable = edited.rollout.wait.accepts_stable or is_rollback
        set_wait(edited, wait)
        transition(edited, RolloutEvent.RESTARTED)
    return wait


def with_migrations_checked(reader: StoreReader, service: Service, now_ms: int) -> Service:
    """Returns a copy of a service that waits for migrations, with its wait updated to those that are still running.

    When no migration is left, the service waits for its dependencies next. A pruned migration is removed instead.
    """
    awaited = [each for name in service.rollout.wait.migrations for each in reader.find(Service, name=name)]
    if wait := _wait_for(reader, service, awaited):
        return with_obstacle(service, wait, now_ms)
    if service.is_pending_removal and is_finishing_migration(service):
        return as_removed(with_obstacle(service, None, now_ms), now_ms)
    edited = with_obstacle(service, None if service.rollout.is_skipped else Wait(message=UNCHECKED), now_ms)
    if is_finishing_migration(service) and not is_job(service):
        # An automatic rollback must not repeat the migration that has just completed.
        tasks = reader.find(Task, service_id=service.id)
        completed = {task.spec_version for task in tasks if task.status.state == task_states.COMPLETE}
        if service.previous.spec_version in completed:
            edited.previous.has_completed = True
    return edited


def _wait_for(reader: StoreReader, service: Service, migrations: Sequence[Service]) -> Wait | None:
    """Returns a service's `Wait` for the `migrations` that are still running, or None if all have finished."""
    running = [each for each in migrations if _unfinished_tasks(reader, each, service)]
    if not running:
        return None
    first, names = running[0], list(map(name_of, running))
    is_own_run = first.id == service.id and not service.is_pending_removal
    which = "that" if is_own_run else f"{names[0]}, which"
    if is_own_run or _depends_on(first, service):
        slots = sorted(map(slot_name, _unfinished_tasks(reader, first, service)))
        command = f"orch kill {' '.join(slots[:_NAMED_TASKS])}"
    else:
        command = f"orch service rm {names[0]}"
    message = f"waits for the migration {which} is still running; to stop it instead, run `{command}`"
    return Wait(reason=WAIT_REASON_MIGRATION, service=names[0], message=message, migrations=names)


def _unfinished_tasks(reader: StoreReader, migration: Service, waiting: Service) -> list[Task]:
    """Returns the tasks of a migration that the service `waiting`, which may be the migration itself, waits for."""
    keeps_current_run = migration.id == waiting.id and not (waiting.rollout.is_skipped or waiting.is_pending_removal)
    unfinished = []
    for task in reader.find(Task, service_id=migration.id):
        is_current = keeps_current_run and task.spec_version == waiting.spec_version
        if is_current or task.status.state < task_states.STARTING:
            continue
        # A task that has exited counts until the orchestrator has shut it down, so that no restart policy applies.
        is_stopping = not task_states.is_terminal(task) and task_states.node_is_up(reader.get(Node, task.node_id))
        if task_states.should_run(task) or is_stopping:
            unfinished.append(task)
    return unfinished
