"""What the store's watchers do for one change does not depend on the number of tasks."""

import asyncio
import logging
from collections import Counter

import pytest

from orch_manager.events import recorder
from orch_manager.notifications.finder import ProblemFinder
from orch_manager.state import task_states
from orch_manager.store.schema import copy_of
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_proto.control_pb2 import ClusterInfoResponse
from orch_proto.objects_pb2 import Service, Task
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.costs import assert_no_growth, lines_run
from support.simulation.virtual_time import run
from support.store.objects import no_datastore, write


def look_after_a_failure(other_tasks: int) -> Counter[str]:
    store = Store(no_datastore)

    def deploy(transaction: Transaction) -> None:
        for name, replicas in (("web", 2), ("other", other_tasks)):
            transaction.create(owner := Service(id=name, spec=service(name, replicas)))
            for slot in range(1, replicas + 1):
                task = task_states.new_task(owner, slot, task_id=f"{name}{slot}", now_ms=1)
                task.status.state = task_states.RUNNING
                transaction.create(task)

    def names() -> list[str]:
        return [each.name for each in finder.find(10**9, ClusterInfoResponse(leader_node_id="n"), [])]

    write(store, deploy)
    finder = ProblemFinder(store)
    assert not names()
    failed = copy_of(store.get(Task, "web1") or Task())
    failed.status.state = task_states.FAILED
    write(store, lambda transaction: transaction.update(failed))
    with lines_run() as counts:
        assert names() == ["shop_web"]
    return counts


def test_notifications_look_only_at_the_services_that_have_changed() -> None:
    assert_no_growth(look_after_a_failure(10), look_after_a_failure(300))


def test_a_deploy_keeps_few_old_tasks_in_memory_and_logs_one_line_for_each(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The recorder holds every version of a task until it has its events, also while the log is replayed."""
    monkeypatch.setattr(recorder, "_BATCH_CHANGES", 10)
    caplog.set_level(logging.INFO, "orch")

    async def scenario() -> None:
        cluster = SimulatedCluster(1)
        await cluster.start()
        await cluster.apply(stack(service("web", 20)))
        await cluster.converge()
        for _ in range(2):
            assert cluster.manager.events._queued_changes < 30
            await cluster.stop()
            await cluster.start()
            await asyncio.sleep(0.1)
        await cluster.finish()

    run(scenario())
    states = [line for line in caplog.messages if line.startswith("task.state")]
    assert len(states) == 20
    assert all("state=running" in line for line in states)
