"""Stops and starts the services of a stack. `releases.stops` defines the effect on each service."""

from collections.abc import Sequence

from orch_manager.releases.stops import as_started, as_stopped
from orch_manager.state.pods import running_members
from orch_manager.state.queries import name_of
from orch_manager.state.task_states import should_run
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.services.modes import is_standalone, is_stopped
from orch_model.services.rollouts import update_state
from orch_proto.control_pb2 import (
    CHANGE_KIND_UPDATE,
    PlanStackResponse,
    SetStackStoppedRequest,
    SetStackStoppedResponse,
)
from orch_proto.objects_pb2 import Service, Stack, Task
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_rpc.errors import NotFound


def write_stopped(request: SetStackStoppedRequest, what: str, transaction: Transaction) -> SetStackStoppedResponse:
    """Marks the requested services of a stack as stopped or started, in a transaction. It is idempotent.

    If the request names no service, it applies to the whole stack.

    Raises:
        NotFound: the stack or one of the services does not exist.
    """
    stack = next(iter(transaction.find(Stack, name=request.name)), None)
    if stack is None or stack.pending_delete:
        raise NotFound(what, "there is no stack with this name", "list them with orch stack ls")
    now_ms = transaction.now_unix_ms
    response = SetStackStoppedResponse(stack_id=stack.id)
    for service in _selected(transaction, stack, request.services, what):
        if request.stop and not is_stopped(service):
            transaction.update(as_stopped(service, now_ms))
        elif is_stopped(service) and not request.stop:
            transaction.update(as_started(transaction, service, now_ms))
        # A start does not list a service that is pending removal, because the release now continues and may remove it.
        if request.stop or not service.is_pending_removal:
            response.services.append(name_of(service))
            if request.stop != is_stopped(service):
                response.changed.append(name_of(service))

    edited = copy_of(stack)
    if request.stop and not request.services:
        edited.stopped_since_unix_ms = stack.stopped_since_unix_ms or now_ms
    elif not any(map(is_stopped, _services(transaction, stack).values())):
        edited.stopped_since_unix_ms = 0
    if edited != stack:
        transaction.update(edited)
    return response


def describe_set_stopped(request: SetStackStoppedRequest, what: str, transaction: Transaction) -> PlanStackResponse:
    """Returns the plan for stopping or starting a stack's services, by running `write_stopped` in `transaction`.

    The plan lists the services that change, the tasks that stop, and the updates that become paused.
    """
    stacks = transaction.find(Stack, name=request.name)
    before = _services(transaction, stacks[0]) if stacks else {}
    write_stopped(request, what, transaction)
    plan = PlanStackResponse()
    for name, service in sorted(_services(transaction, stacks[0]).items()):
        if is_stopped(service) != is_stopped(before[name]):
            plan.changes.add(change=CHANGE_KIND_UPDATE, kind=OBJECT_KIND_SERVICE, id=service.id, name=name)
            live = sum(map(should_run, transaction.find(Task, service_id=service.id)))
            if request.stop and live:  # Count these tasks here, because `DryRun` leaves out stopped services.
                plan.placements.add(service_name=name, stopped=live)
        if update_state(service) != update_state(before[name]):
            plan.warnings.append(f"{name}: {service.rollout.update.message}")
    return plan


def _services(reader: StoreReader, stack: Stack) -> dict[str, Service]:
    found = reader.find(Service, stack_id=stack.id)
    return {name_of(each): each for each in found if not each.pending_delete and not is_standalone(each)}


def _selected(reader: StoreReader, stack: Stack, names: Sequence[str], what: str) -> list[Service]:
    """Returns the named services of a stack, with the other members of their pods.

    If `names` is empty, it returns all of the stack's services. Raises NotFound for an unknown name.
    """
    services = _services(reader, stack)
    selected = set() if names else set(services)
    for name in names:
        service = services.get(f"{name_of(stack)}_{name}") or services.get(name)
        if service is None:
            raise NotFound(what, f"it has no service {name}", f"list them with orch stack services {name_of(stack)}")
        selected.update(map(name_of, running_members(reader, service)))
    return [services[name] for name in sorted(selected & services.keys())]
