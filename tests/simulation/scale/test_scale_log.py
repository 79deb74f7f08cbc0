"""What a task adds to the log does not depend on the size of its spec."""

import asyncio

import pytest

from orch_manager.store.changes import decode_entry
from orch_proto.objects_pb2 import Task
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow

TASKS = 20


def task_bytes(entry: bytes) -> int:
    """Returns the size of an entry without its writes of other objects, which a deploy makes only once."""
    changes = [change for transaction in decode_entry(entry) for change in transaction.changes]
    return len(entry) - sum(change.object.ByteSize() for change in changes if not change.object.HasField("task"))


async def bytes_per_task(spec_bytes: int) -> dict[str, float]:
    """Returns the log's growth in each phase of a service's life."""
    cluster, sizes = SimulatedCluster(1), {}
    await cluster.start()
    web = service("web", TASKS)
    web.task.container.env.append("PADDING=" + "x" * spec_bytes)
    web.annotations.labels["padding"] = "x" * spec_bytes
    for phase in ("start", "update", "stop", "remove"):
        web.task.container.image = "web:1" if phase == "start" else "web:2"
        first = len(cluster.log.entries)
        if phase == "stop":
            await cluster.scale("shop_web", TASKS // 2)
        else:
            await (cluster.remove("shop") if phase == "remove" else cluster.apply(stack(web)))
        await asyncio.sleep(30)
        assert not cluster.divergence_reason()
        sizes[phase] = sum(map(task_bytes, cluster.log.entries[first:])) / TASKS
    assert not cluster.store.all(Task)
    await cluster.finish()
    return sizes


def test_the_log_does_not_grow_with_the_spec() -> None:
    small, large = (run(bytes_per_task(size)) for size in (10, 4000))
    for phase, size in small.items():
        # An update stops one task and starts another.
        assert large[phase] < min(1.1 * size, 1200 if phase == "update" else 800), phase
