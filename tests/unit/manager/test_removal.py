"""What goes when nothing needs it any more."""

from __future__ import annotations

from orch_manager import task_states as states
from orch_manager.clock import IdSource
from orch_manager.control_loops.cleanup.removal import RemovalLoop
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState, Transaction
from orch_manager.store.workspace import Workspace
from orch_proto.objects_pb2 import Network, Task


def test_a_network_goes_when_the_last_task_in_it_has_ended() -> None:
    """No service names it any more; a task from before the update may still be in it."""
    state = State()
    state.put(Network(id="old", pending_delete=True))
    task = Task(id="t1", desired_state=states.SHUTDOWN)
    task.status.state = states.RUNNING
    task.networks.add(network_id="old")
    state.put(task)
    removal = RemovalLoop()
    removal.reset(state)

    def is_there() -> bool:
        workspace = Workspace(
            Transaction(PendingState(state), 1_000), term=1, ids=IdSource(1), room=100, on_write=lambda *_: None
        )
        removal.step(workspace)
        return workspace.get(Network, "old") is not None

    assert is_there()
    assert not removal.has_work()
    ended = Task()
    ended.CopyFrom(task)
    ended.status.state = states.COMPLETE
    state.put(ended)
    removal.observe(Task, "t1", task, ended)
    assert not is_there()
