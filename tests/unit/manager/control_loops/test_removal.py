"""Objects marked for removal are deleted once they are unused."""

from orch_manager.control_loops.cleanup.removal import RemovalLoop
from orch_manager.state import task_states
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState, Transaction
from orch_proto.objects_pb2 import Network, Task


def test_network_is_deleted_after_last_task() -> None:
    """A network that no service uses is kept while an old task is attached to it."""
    state = State()
    state.put(Network(id="old", pending_delete=True))
    task = Task(id="t1", desired_state=task_states.SHUTDOWN)
    task.status.state = task_states.RUNNING
    task.networks.add(network_id="old")
    state.put(task)
    removal = RemovalLoop()
    removal.reset(state)

    def exists() -> bool:
        transaction = Transaction(PendingState(state), 1_000)
        removal.step(transaction)
        return transaction.get(Network, "old") is not None

    assert exists()
    assert not removal.has_work()
    ended = Task()
    ended.CopyFrom(task)
    ended.status.state = task_states.COMPLETE
    state.put(ended)
    removal.observe(Task, "t1", task, ended)
    assert not exists()
