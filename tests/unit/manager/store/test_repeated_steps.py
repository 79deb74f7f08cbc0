"""The store never repeats a step of the control loops, even if another waiting writer writes the same object."""

import asyncio
from types import SimpleNamespace

from orch_manager.clock import SystemClock
from orch_manager.control_loops.orchestrator.loop import Orchestrator
from orch_manager.control_loops.runner import LoopRunner
from orch_manager.state.reconcile_errors import ReconcileErrors
from orch_manager.store.schema import copy_of
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_FAILED, TASK_STATE_SHUTDOWN
from support.store.bench import StoreBench
from support.store.objects import create, task


class StopEverything(Orchestrator):
    """Observes like the orchestrator, and writes every task in each step."""

    steps = 0

    def has_work(self) -> bool:
        return True

    def step(self, transaction: Transaction) -> None:
        self.steps += 1
        for item in map(copy_of, transaction.all(Task)):
            item.desired_state = TASK_STATE_SHUTDOWN
            transaction.stage(item)


def report_failure(transaction: Transaction) -> None:
    failed = transaction.edit(Task, "t1")
    failed.status.state = TASK_STATE_FAILED
    transaction.update(failed)


def test_a_step_runs_once_and_observes_the_other_write(bench: StoreBench) -> None:
    """A task's failure is counted once, and is not mistaken for the echo of the step's write."""
    failures: list[Task] = []
    loop = StopEverything(SimpleNamespace(task_failed=failures.append))

    async def play(store: Store) -> None:
        await store.update(create(task("t1")), reason="test")
        driver = LoopRunner(store, [loop], clock=SystemClock(), reconcile_errors=ReconcileErrors(store, SystemClock()))
        with store.watch() as watch:
            other = store.update(report_failure, reason="test", in_thread=True)
            await asyncio.gather(other, driver._step_if_due(watch))
            assert loop.steps == 1
            await driver._step_if_due(watch)

    bench.run(play)
    assert [failure.id for failure in failures] == ["t1"]
