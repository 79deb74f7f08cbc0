"""Checks stored objects and running tasks against their team's permissions, after a team or an owner changes."""

from collections.abc import Iterator

from orch_manager.admission.permissions import Excess, TeamPermissions, describe_excesses, set_team_constraints
from orch_manager.admission.quotas import requested_usage
from orch_manager.releases.revisions import forget_previous
from orch_manager.state import task_states
from orch_manager.state.objects import access_rules_as_routes, copy_spec
from orch_manager.state.owners import team_of
from orch_manager.state.pods import pod_services
from orch_manager.state.queries import name_of
from orch_manager.state.quotas import lacks_memory_limit
from orch_manager.state.volumes.copies import CURRENT, local_volumes, stays_with_volumes
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.ingress.routes_and_ports import ports_among, routes_among
from orch_model.services.constraints import first_violated
from orch_model.services.modes import is_global, is_standalone
from orch_model.services.releases import active_specs
from orch_proto.objects_pb2 import Config, Network, Node, Secret, Service, Task, Volume, VolumeCopy
from orch_proto.specs_pb2 import TaskSpec, Team
from orch_proto.types_pb2 import EndpointSpec
from orch_rpc.errors import FailedPrecondition


def open_tasks(reader: StoreReader, service: Service) -> list[Task]:
    """Returns a service's tasks that have not ended, or whose stopped container still has accessible files.

    The second case applies only to standalone containers.
    """
    tasks = reader.find(Task, service_id=service.id)
    return [task for task in tasks if (is_standalone(task) and task.node_id) or not task_states.is_terminal(task)]


def active_templates(reader: StoreReader, service: Service) -> list[TaskSpec]:
    """Returns the task specs that a service's existing tasks use, and those that its new tasks may get."""
    templates = [spec.task for spec in active_specs(service)]
    for task in open_tasks(reader, service):
        if task.spec not in templates:
            templates.append(task.spec)
    return templates


def stored_excesses(reader: StoreReader, item: Service | Network | Secret | Config | Volume) -> list[Excess]:
    """Returns the ways in which a team's stored object, or one of its tasks, exceeds the team's permissions.

    Using another owner's objects counts too. The list is empty if the object complies.
    """
    permissions = TeamPermissions(reader, item.team)
    if not isinstance(item, Service):
        return list(permissions.excesses(item.spec))
    found = [excess for spec in active_specs(item) for excess in permissions.excesses(spec)]
    moving = [each for each in item.routes_and_ports if each.is_moving]
    if moving or item.protected_hosts:
        spec = copy_spec(item.spec)
        spec.endpoint.CopyFrom(
            EndpointSpec(routes=routes_among(moving) + access_rules_as_routes(item), ports=ports_among(moving))
        )
        found += permissions.excesses(spec)
    earlier = (task for task in active_templates(reader, item) if task != item.spec.task)
    found += [excess for task in earlier for excess in permissions.task_excesses(task)]
    found += [Excess(f"a pod with {name_of(mate)}") for mate in pod_services(reader, item) if mate.team != item.team]
    if constraints := tuple(team_of(reader, item.team).constraints):
        found += _excluded_nodes(reader, item, constraints)
    return list(dict.fromkeys(found))


def drop_rollback_target(service: Service, excesses: list[Excess]) -> str:
    """Removes a service's previous revision in place, so that the service can no longer be rolled back.

    Returns a warning that says how that revision exceeded the permissions (`excesses`).
    """
    forget_previous(service)
    why = describe_excesses("its previous revision", excesses)
    return f"service {name_of(service)} can no longer be rolled back: {why}"


def _excluded_nodes(reader: StoreReader, service: Service, constraints: tuple[str, ...]) -> Iterator[Excess]:
    """Yields an `Excess` for each conflict between a service and its team's placement constraints.

    There is a conflict if one of its tasks or volumes is on an excluded node, or if its own constraints allow only
    excluded nodes. Tasks alone are not enough to check, because an idle service or a job needs nodes even while it has
    no task.
    """
    used = [("node", task.node_id) for task in open_tasks(reader, service)]
    used += [(f"volume {copy.volume} on", copy.node_id) for copy in _needed_copies(reader, service)]
    for what, node_id in used:
        node = reader.get(Node, node_id)
        if node is not None and (broken := first_violated(constraints, node)):
            yield Excess(f"{what} {name_of(node)} (which does not meet {broken})")
    for spec in active_specs(service):
        own = tuple(spec.task.placement.constraints)
        nodes = [node for node in reader.all(Node) if not first_violated(own, node)]
        if nodes and all(first_violated(constraints, node) for node in nodes):
            yield Excess("only nodes that the team may not use")


def _needed_copies(reader: StoreReader, service: Service) -> Iterator[VolumeCopy]:
    """Yields the current volume copies that tie a service's future tasks to particular nodes."""
    if is_global(service) or not stays_with_volumes(service.spec.task):
        return
    for copy in reader.find(VolumeCopy, service_name=name_of(service)):
        slots = (slot for entry in copy.replicas for slot in entry.slots)
        examples = (task_states.new_task(service, slot, task_id="", now_ms=0) for slot in slots)
        if copy.state == CURRENT and any(copy.volume in local_volumes(task) for task in examples):
            yield copy


def check_quota_during_updates(reader: StoreReader, team: Team, what: str) -> None:
    """Checks that a team's new or lower memory quota also fits the previous revisions of its updating services.

    Those revisions can still get tasks until the updates finish.

    Raises:
        FailedPrecondition: their tasks could not restart under the quota.
    """
    services = [copy_of(service) for service in reader.find(Service, team=team.name) if not service.pending_delete]
    updating = [service for service in services if len(active_specs(service)) > 1]
    if not updating or not team.HasField("memory_bytes"):
        return
    for service in updating:
        service.spec.task.CopyFrom(service.previous.spec.task)
    lacks_limit = any(lacks_memory_limit(team, service.spec.task) for service in updating)
    if lacks_limit or requested_usage(reader, services).memory_bytes > team.memory_bytes:
        why = "a previous revision that can still run has no memory limit, or one that exceeds the quota"
        raise FailedPrecondition(what, why, f"finish the update of {', '.join(sorted(map(name_of, updating)))} first")


def fit_service(transaction: Transaction, service: Service) -> list[str]:
    """Brings a stored service in line with its owner's settings, in a transaction. Returns any warnings.

    The service and its tasks get the team's placement constraints. Its previous revision is dropped if it exceeds the
    team's permissions, so an automatic rollback needs no check of its own. A rollback of a whole stack is admitted like
    any deploy.
    """
    edited = copy_of(service)
    team = team_of(transaction, service.team)
    warnings = []
    set_team_constraints(edited.spec.task, team)
    if service.HasField("previous"):
        set_team_constraints(edited.previous.spec.task, team)
        if service.team and (
            excesses := list(TeamPermissions(transaction, service.team).excesses(service.previous.spec))
        ):
            warnings.append(drop_rollback_target(edited, excesses))
    if edited != service:
        transaction.update(edited)
    for task in transaction.find(Task, service_id=service.id):
        if task.spec.placement.team_constraints != team.constraints:
            edited_task = copy_of(task)
            set_team_constraints(edited_task.spec, team)
            transaction.update(edited_task)
    return warnings
