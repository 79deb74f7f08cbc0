"""Removes the grants of 0.1.0 from stored specs. A deploy of an unchanged file would otherwise replace their tasks."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Final

from orch_manager.state.task_states import ASSIGNED
from orch_manager.store.schema import copy_of
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_proto import defaults
from orch_proto.objects_pb2 import Service, Stack, Task
from orch_proto.specs_pb2 import TaskSpec

#: Leaves room for the largest stack, or for the conversions.
_STEP_BYTES: Final = defaults.TRANSACTION_BYTES // 10


def drop_grants(transaction: Transaction) -> bool:
    """Removes as many grants as fit into a transaction. Returns whether there is room left, and no grant."""
    size_bytes = 0
    for items in _written_together(transaction):
        for item in items:
            if any(spec.grants for spec in _templates(item)):
                edited = copy_of(item)
                for spec in _templates(edited):
                    if spec.grants:  # Clearing would make an absent spec present.
                        spec.ClearField("grants")
                transaction.update(edited)
                size_bytes += transaction.changes.changes[-1].ByteSize()
        if size_bytes > _STEP_BYTES:
            return False
    return True


def _written_together(reader: StoreReader) -> Iterator[Sequence[Service | Task | Stack]]:
    for service in reader.all(Service):
        # A job replaces a waiting task whose spec differs from its own.
        waiting = (task for task in reader.find(Task, service_id=service.id) if task.status.state < ASSIGNED)
        yield [service, *waiting]
    yield from ([task] for task in reader.all(Task))
    yield from ([stack] for stack in reader.all(Stack))


def _templates(item: Service | Task | Stack) -> list[TaskSpec]:
    if isinstance(item, Task):
        return [item.spec]
    if isinstance(item, Service):
        return [item.spec.task, item.previous.spec.task]
    return [service.task for version in (item.current, *item.history) for service in version.spec.services]
