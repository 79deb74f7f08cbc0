"""The leader keeps nothing about services that are gone, in virtual time."""

import asyncio
import gc
from collections import deque

import pytest

from orch_proto.objects_pb2 import Service, Task
from support.simulation.cluster import service, stack
from support.simulation.node_harness import running_cluster
from support.simulation.virtual_time import run

pytestmark = pytest.mark.guarantee("nothing grows with time")


def holders_of(keys: set[str]) -> list[str]:
    """Returns the attributes of the manager's objects that have one of these keys, alone or in a tuple."""
    found = []
    for owner in gc.get_objects():
        if not str(type(owner).__module__).startswith("orch_manager"):
            continue
        for name in (*getattr(owner, "__dict__", ()), *getattr(type(owner), "__slots__", ())):
            value = getattr(owner, name, None)
            if isinstance(value, dict | set | list | deque):
                parts = (part for key in value for part in (key if isinstance(key, tuple) else (key,)))
                if any(isinstance(part, str) and part in keys for part in parts):
                    found.append(f"{type(owner).__name__}.{name}")
    return sorted(set(found))


def test_removed_services_leave_no_entries() -> None:
    """No table of the leader mentions a removed service or its tasks, even if they failed."""

    async def scenario() -> None:
        cluster = await running_cluster(1057, stack(service("stays", 1)))
        spec = service("fails", 2, stack="gone")
        cluster.behaviour.broken_env = "BROKEN=1"
        spec.task.container.env.append(cluster.behaviour.broken_env)
        await cluster.apply(stack(spec, name="gone"))
        await asyncio.sleep(3)
        (failing,) = cluster.store.find(Service, name="gone_fails")
        keys = {failing.id, *(task.id for task in cluster.store.find(Task, service_id=failing.id))}
        assert "ManagerMetrics.failures" in holders_of(keys)
        await cluster.remove("gone")
        await cluster.converge()
        await cluster.scale("shop_stays", 2)  # replaces what is kept of the latest write
        await cluster.converge()
        gc.collect()
        assert holders_of(keys) == ["Journal._writes"]  # it has a fixed length
        await cluster.finish()

    run(scenario())
