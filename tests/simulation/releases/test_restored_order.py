"""After a cluster restore, services follow ``depends_on`` even if the backup has caught them in a rollout."""

import asyncio

import pytest

from orch_manager.restore import _start_in_dependency_order, _state_of
from orch_manager.state.task_states import is_serving, should_run
from orch_manager.store.schema import KINDS, copy_of
from orch_manager.store.transaction import Transaction
from orch_model.services.revisions import is_stable
from orch_proto.objects_pb2 import Service, Task
from support.simulation.client_harness import virtual_clocks  # noqa: F401 -- a fixture
from support.simulation.releases.pod_harness import CHECKED, Pods, entry, simulated, web

pytestmark = pytest.mark.slow


def lose_all_tasks(transaction: Transaction) -> None:
    """Changes the tasks and services as a restore on a new host does."""
    state = _state_of([copy_of(item) for kind in KINDS for item in transaction.all(kind)])
    _start_in_dependency_order(state, (), transaction.now_unix_ms)
    for task in transaction.all(Task):
        if state.get(Task, task.id) is None:
            transaction.delete(Task, task.id)
    for service in state.all(Service):
        transaction.update(service)


@pytest.mark.parametrize("after_s", [0.1, 2, 5, 12])
@pytest.mark.parametrize(("release", "program"), [(1, "good"), (2, "good"), (2, "crashes")])
def test_a_rollout_waits_for_its_dependency_again(release: int, program: str, after_s: float) -> None:
    """The rollout then ends as it would have without the restore."""
    after_db = {"depends_on": {"db": {"condition": "service_healthy"}}}

    async def scenario(world: Pods) -> None:
        store = world.store

        def tasks_of(name: str) -> list[Task]:
            return [task for task in store.all(Task) if task.service_name == name and should_run(task)]

        if release == 2:
            await world.release(db=entry("db", 1, "good") | CHECKED, web=web(1) | after_db)
        await world.submit(
            db=entry("db", release, "good") | CHECKED, web=web(release, program, action="rollback") | after_db
        )
        await asyncio.sleep(after_s)
        await store.update(lose_all_tasks, reason="restore")
        assert not tasks_of("shop_web")
        async with asyncio.timeout(60):
            while not any(map(is_serving, tasks_of("shop_db"))):
                assert not tasks_of("shop_web")
                await asyncio.sleep(0.01)
        await asyncio.sleep(300)
        assert all(map(is_stable, store.all(Service)))
        assert world.pods == [str(release if program == "good" else 1)] * 3

    simulated(scenario)()
