"""Schema migration steps that clean up the fields from orch 0.1.0 which 0.2.0 left in stored objects."""

from orch_manager.state.image_platforms import of_architecture, platforms_of, set_platforms
from orch_manager.store.schema import copy_of
from orch_manager.store.transaction import Transaction
from orch_model.compatibility import has_unknown_fields
from orch_proto.objects_pb2 import Node, Service, Stack, Task
from orch_proto.specs_pb2 import TaskSpec


def migrate_image_architectures(transaction: Transaction) -> None:
    """Replaces `Placement.image_architecture` with `TaskSpec.image_platforms`, which the scheduler reads."""
    items: list[Service | Task | Stack] = [*transaction.all(Service), *transaction.all(Task), *transaction.all(Stack)]
    for item in items:
        if any(spec.placement.image_architecture for spec in _task_specs(item)):
            edited = copy_of(item)
            for spec in _task_specs(edited):
                _migrate_image_architecture(spec)
            transaction.update(edited)


def _task_specs(item: Service | Task | Stack) -> list[TaskSpec]:
    if isinstance(item, Task):
        return [item.spec]
    if isinstance(item, Service):
        return [item.spec.task, item.previous.spec.task]
    return [service.task for release in (item.current, *item.history) for service in release.spec.services]


def _migrate_image_architecture(spec: TaskSpec) -> None:
    if not spec.placement.image_architecture:
        return
    set_platforms(spec, platforms_of(spec) or of_architecture(spec.placement.image_architecture))
    spec.placement.ClearField("image_architecture")
    if not spec.placement.ListFields():
        spec.ClearField("placement")  # A redeploy of the same file has no placement, and must not count as a change.


def drop_node_policies(transaction: Transaction) -> None:
    """Removes the obsolete field `NodeSpec.policy` from all stored nodes.

    The field is now reserved, so a node update that sent it back would be rejected.
    """
    for node in transaction.all(Node):
        if has_unknown_fields(node.spec):
            edited = transaction.edit(Node, node.id)
            edited.spec.DiscardUnknownFields()
            transaction.update(edited)
