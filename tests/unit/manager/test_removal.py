"""What goes when nothing needs it any more."""

from __future__ import annotations

from orch_manager import task_states
from orch_manager.control_loops.cleanup.removal import RemovalLoop
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState, Transaction
from orch_proto.objects_pb2 import Network, Task


def test_a_network_goes_when_the_last_task_in_it_has_ended() -> None:
    """No service names it any more; a task from before the update may still be in it."""
    state = State()
    state.put(Network(id="old", pending_delete=True))
    task = Task(id="t1", desired_state=task_states.SHUTDOWN)
    task.status.state = task_states.RUNNING
    task.networks.add(network_id="old")
    state.put(task)
    removal = RemovalLoop()
    removal.reset(state)

    def is_available() -> bool:
        transaction = Transaction(PendingState(state), 1_000)
        removal.step(transaction)
        return transaction.get(Network, "old") is not None

    assert is_available()
    assert not removal.has_work()
    ended = Task()
    ended.CopyFrom(task)
    ended.status.state = task_states.COMPLETE
    state.put(ended)
    removal.observe(Task, "t1", task, ended)
    assert not is_available()
