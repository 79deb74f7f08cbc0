"""Hides secret values from a plan, so that a read-only user cannot confirm a guess by seeing "unchanged"."""

from typing import Any

from orch_manager.state.queries import label_of, redacted
from orch_manager.state.volumes.options import hide_passwords
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import PendingState
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.objects_pb2 import Secret, Service, Stack, Task, Volume
from orch_rpc.errors import Denial, PermissionDenied


def check_reader_may_plan(reader: StoreReader, name: str) -> None:
    """Refuses a reader's plan of a stack with stored variables, whose values may be in any of its settings.

    Raises:
        PermissionDenied: the stack has stored variables, or has had any.
    """
    if any(stack.has_stored_variables for stack in reader.find(Stack, name=name)):
        why = "it has used stored variables, and a plan would let a reader confirm a guess of their values"
        advice = "use a context with the role deploy"
        raise PermissionDenied(f"cannot plan stack {name}", why, advice, denial=Denial.ROLE)


def masked(reader: StoreReader, request: ApplyStackRequest) -> tuple[StoreReader, ApplyStackRequest]:
    """Returns views of the cluster's state and of a deploy request without secret data and volume passwords.

    A plan that compares these views reveals nothing about the hidden values.

    Raises:
        PermissionDenied: the stack has stored variables.
    """
    check_reader_may_plan(reader, request.spec.name)
    items: list[Any] = [*reader.all(Volume)]  # All volumes are masked, because any mount can inherit their options.
    for stack in reader.find(Stack, name=request.spec.name):
        items += reader.find(Secret, stack_id=stack.id)
        items += reader.find(Service, stack_id=stack.id)
        items += reader.find(Task, stack_id=stack.id)
    state = PendingState(reader)
    for item in items:
        state.set(type(item), item.id, getattr(redacted(item), label_of(type(item))))
    desired = ApplyStackRequest()
    desired.CopyFrom(request)
    for secret in desired.spec.secrets:
        secret.ClearField("data")
    for spec in (*desired.spec.services, *desired.spec.volumes):
        hide_passwords(spec)
    return state, desired
