"""The control loops cope with large objects, on a whole manager in virtual time."""

import asyncio

import pytest

from orch_manager.store import store
from orch_proto.objects_pb2 import Stack
from simulation.cluster import SimulatedCluster, service, stack
from simulation.virtual_time import run


def test_the_largest_service_is_deployed_updated_and_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Steps are sized in bytes: none needs a transaction that holds all tasks."""
    monkeypatch.setattr(store, "TRANSACTION_BYTES", 8_000_000)

    async def story() -> None:
        cluster = SimulatedCluster(1, nodes=3)
        await cluster.start()
        for letter in "ab":
            web = service("web", 9)
            web.task.container.env.append("A=" + letter * 1_000_000)
            await cluster.apply(stack(web))
            await cluster.converge()
        await cluster.remove("shop")
        await cluster.converge()
        assert not cluster.store.all(Stack)
        await cluster.finish()

    run(story())


def test_a_refused_step_is_retried_after_a_pause(monkeypatch: pytest.MonkeyPatch) -> None:
    """Virtual time only advances while the loops sleep. They recover once the step can be written."""

    async def story() -> None:
        cluster = SimulatedCluster(1, nodes=1)
        await cluster.start()
        await cluster.apply(stack(service("web", 0)))
        await asyncio.sleep(1)
        with monkeypatch.context() as patch:
            patch.setattr(store, "TRANSACTION_BYTES", 2000)
            await cluster.scale("shop_web", 20)
            await asyncio.sleep(10)
            assert cluster.unconverged()
        await cluster.converge()
        await cluster.finish()

    run(story())
