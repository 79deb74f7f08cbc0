"""Keeps the values of a stack's stored variables from readers, and out of the statuses of its tasks."""

from collections.abc import Iterator

from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.reader_view import hide_environment_and_commands
from orch_model.stored_variables import hide_values, private_values
from orch_proto.objects_pb2 import Config, Object, Service, Stack, Task
from orch_proto.specs_pb2 import ContainerSpec


def stored_values(stack: Stack) -> set[str]:
    """Returns the `private_values` of the stored variables in all of a stack's releases."""
    releases = (stack.current, *stack.history)
    values = {value for release in releases for value in release.source.stored_variables.values()}
    return private_values(values, stack.current.spec)


def may_have_stored_values(reader: StoreReader, item: StoreObject) -> bool:
    """Returns whether an object is a stack with stored variables, or a service, task or config of such a stack.

    If the object's stack has been deleted, this returns True, because the stack may have had stored variables.
    """
    if isinstance(item, Stack):
        return item.has_stored_variables
    if not isinstance(item, Service | Task | Config) or not item.stack_id:
        return False
    stack = reader.get(Stack, item.stack_id)
    return stack is None or stack.has_stored_variables


def hide_from_readers(reader: StoreReader, view: Object) -> None:
    """Hides the environment values, the commands and a config's content in a client's copy of an object, in place."""
    for container in _containers(view):
        hide_environment_and_commands(container)
    if view.HasField("task"):  # Its status may be older than the stored variable.
        hide_values_in_status(reader, view.task)
    if view.HasField("config"):
        view.config.spec.ClearField("data")
        view.config.ClearField("content_digest")


def _containers(view: Object) -> Iterator[ContainerSpec]:
    yield view.task.spec.container
    yield view.service.spec.task.container
    yield view.service.previous.spec.task.container
    for release in (view.stack.current, *view.stack.history):
        for service in release.spec.services:
            yield service.task.container


def hide_values_in_status(reader: StoreReader, task: Task) -> None:
    """Hides the stored values that an editable task's status quotes, such as the name of a missing program.

    Events, notifications, problems and the progress of a deploy all take their texts from the stored status.
    """
    status = task.status
    stack = reader.get(Stack, task.stack_id)
    if stack is None or not stack.has_stored_variables:
        return
    texts = [(status, "error"), (status, "output"), (status.health, "last_output")]
    if status.userns_problem:  # It may name a mount's target, and the other two texts quote it.
        texts += [(status, "userns_problem"), (status, "notice"), (status, "message")]
    for part, name in texts:
        if text := getattr(part, name):
            setattr(part, name, hide_values(text, stored_values(stack)))
