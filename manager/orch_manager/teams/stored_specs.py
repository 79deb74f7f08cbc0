"""Checks what is stored and what runs against a team's allowance, after that or an owner has changed."""

from __future__ import annotations

from orch_manager.admission.allowance import Allowance, Excess, describe_excesses, set_team_constraints
from orch_manager.control_loops.orchestrator.rolling_update import UNFINISHED
from orch_manager.state import task_states
from orch_manager.state.owners import team_of
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.constraints import first_violated
from orch_model.services.modes import is_standalone
from orch_proto.objects_pb2 import Config, Network, Node, Secret, Service, Task, Volume
from orch_proto.specs_pb2 import ServiceSpec, TaskSpec


def active_specs(service: Service) -> tuple[ServiceSpec, ...]:
    """Returns the versions of a service that can get tasks. Until an update has finished, the previous one can."""
    is_updating = service.update_status.state in UNFINISHED or service.waits_for
    return (
        (service.spec, service.previous_spec) if is_updating and service.HasField("previous_spec") else (service.spec,)
    )


def open_tasks(reader: StoreReader, service: Service) -> list[Task]:
    """Returns the tasks that run, may still run, or have a stopped container whose files a user can reach."""
    tasks = reader.find(Task, service_id=service.id)
    return [task for task in tasks if (is_standalone(task) and task.node_id) or not task_states.is_terminal(task)]


def active_templates(reader: StoreReader, service: Service) -> list[TaskSpec]:
    """Returns the specs of a service's present and future tasks."""
    templates = [spec.task for spec in active_specs(service)]
    for task in open_tasks(reader, service):
        if task.spec not in templates:
            templates.append(task.spec)
    return templates


def stored_excesses(reader: StoreReader, item: Service | Network | Secret | Config | Volume) -> list[Excess]:
    """Returns what an object of a team, or one of its tasks, has beyond the team's objects and allowance."""
    allowance = Allowance(reader, item.team)
    if not isinstance(item, Service):
        return list(allowance.excesses(item.spec))
    found = [excess for spec in active_specs(item) for excess in allowance.excesses(spec)]
    earlier = (task for task in active_templates(reader, item) if task != item.spec.task)
    found += [excess for task in earlier for excess in allowance.task_excesses(task)]
    found += [Excess(f"a pod with {name_of(mate)}") for mate in pod_services(reader, item) if mate.team != item.team]
    constraints = tuple(team_of(reader, item.team).constraints)
    for task in open_tasks(reader, item):
        node = reader.get(Node, task.node_id)
        if node is not None and (broken := first_violated(constraints, node)):
            found.append(Excess(f"node {name_of(node)} (which does not meet {broken})"))
    return list(dict.fromkeys(found))


def drop_rollback_target(service: Service, excesses: list[Excess]) -> str:
    """Removes a service's previous version, in place, and returns the warning."""
    service.ClearField("previous_spec")
    service.previous_spec_version = 0
    why = describe_excesses("its previous version", excesses)
    return f"service {name_of(service)} can no longer be rolled back: {why}"


def fit_service(transaction: Transaction, service: Service) -> list[str]:
    """Gives a service its owner's constraints, and drops a rollback target that does not fit. Returns warnings.

    An automatic rollback then needs no check. A rollback of a stack is admitted like any deploy.
    """
    edited, team, warnings = copy_of(service), team_of(transaction, service.team), []
    set_team_constraints(edited.spec.task, team)
    if service.HasField("previous_spec"):
        set_team_constraints(edited.previous_spec.task, team)
        if service.team and (excesses := list(Allowance(transaction, service.team).excesses(service.previous_spec))):
            warnings.append(drop_rollback_target(edited, excesses))
    if edited != service:
        transaction.update(edited)
    for task in transaction.find(Task, service_id=service.id):
        if task.spec.placement.team_constraints != team.constraints:
            edited_task = copy_of(task)
            set_team_constraints(edited_task.spec, team)
            transaction.update(edited_task)
    return warnings
