"""Sample objects and transactions for the store tests."""

from collections.abc import Callable

from orch_consensus.datastore import Datastore, StateMachine
from orch_manager.store.changes import encode_entry
from orch_manager.store.schema import StoreObject
from orch_manager.store.store import Store
from orch_manager.store.transaction import PendingState, Transaction
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import TaskState


def service(service_id: str, name: str, stack_id: str = "") -> Service:
    item = Service(id=service_id, stack_id=stack_id)
    item.spec.annotations.name = name
    return item


def task(
    task_id: str,
    service_id: str = "",
    slot: int = 0,
    node_id: str = "",
    desired_state: TaskState.ValueType = TaskState.TASK_STATE_RUNNING,
) -> Task:
    return Task(id=task_id, service_id=service_id, slot=slot, node_id=node_id, desired_state=desired_state)


def create(*items: StoreObject) -> Callable[[Transaction], None]:
    def function(tx: Transaction) -> None:
        for item in items:
            tx.create(item)

    return function


def move(task_id: str, node_id: str) -> Callable[[Transaction], None]:
    def function(tx: Transaction) -> None:
        changed = tx.edit(Task, task_id)
        changed.node_id = node_id
        tx.update(changed)

    return function


def remove(task_id: str) -> Callable[[Transaction], None]:
    def function(tx: Transaction) -> None:
        tx.delete(Task, task_id)

    return function


def encoded(store: Store, function: Callable[[Transaction], object]) -> bytes:
    transaction = Transaction(PendingState(store), 5)
    function(transaction)
    transaction.flush()
    return encode_entry([transaction.changes.SerializeToString()])


def write(store: Store, function: Callable[[Transaction], object]) -> int:
    """Applies a function, and returns the size of its log entry."""
    data = encoded(store, function)
    assert store.apply(store.index + 1, 1, data) == (None,)
    return len(data)


def no_datastore(_machine: StateMachine) -> Datastore:
    """Stands in for the datastore of a store that only applies entries."""
    return None  # type: ignore[return-value]  # nothing is proposed
