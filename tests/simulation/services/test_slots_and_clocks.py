"""A slot waits for its previous task, and delays keep their length whatever the wall clocks do."""

import asyncio
from operator import methodcaller

import pytest

from orch_manager.control_loops.cleanup.timestamps import TimestampCorrector
from orch_manager.dispatcher.task_statuses import to_leader_time
from orch_manager.state import task_states
from orch_manager.store.transaction import Transaction
from orch_model.services import restart
from orch_model.services.rollouts import update_state
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import Spec
from orch_proto.dispatcher_pb2 import StatusBatch
from orch_proto.objects_pb2 import Node, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NODE_AVAILABILITY_DRAIN
from orch_rpc.errors import OrchError
from support.simulation import bare_loops
from support.simulation.shop_harness import FIRST, GLOBAL, V2, Cluster, deployed, programs, request, shop
from support.simulation.virtual_time import LoopClock, run

pytestmark = pytest.mark.slow

ONE = "mode {replicated {replicas: 1}}"
SLOW_STOP = "task {container {stop_grace_ms: 90000}}"
DELAY = "task {restart {delay_ms: 20000 max_delay_ms: 20000}}"
HOUR_MS = 3_600_000


def step_clock(monkeypatch: pytest.MonkeyPatch, offset_ms: int) -> None:
    monkeypatch.setattr(LoopClock, "offset_ms", offset_ms)


async def disturb(cluster: Cluster, how: str, fields: str) -> None:
    if how == "scale":
        await cluster.scale("shop_web", 0)
        await asyncio.sleep(1)
        await cluster.scale("shop_web", 1)
    elif how == "rollback":
        await cluster.deploy(shop(fields + V2))
        await cluster.roll_back()
    elif how == "remove":
        await cluster.remove("shop")
        await asyncio.sleep(1)
        with pytest.raises(OrchError, match="being removed"):
            await cluster.apply(shop(fields))
        await asyncio.sleep(95)
        await cluster.apply(shop(fields))
    else:
        for availability in (NODE_AVAILABILITY_DRAIN, NODE_AVAILABILITY_ACTIVE) * 2:
            node = Node()
            node.CopyFrom(next(node for node in cluster.store.all(Node) if node.id == "node0"))
            node.spec.availability = availability
            await cluster.store.update(methodcaller("update", node), reason="availability")
            await asyncio.sleep(1)


@pytest.mark.parametrize(
    ("how", "mode"),
    [("scale", ONE), ("remove", ONE), ("rollback", ONE), ("rollback", GLOBAL), ("drain", ONE), ("drain", GLOBAL)],
)
def test_a_slot_waits_for_its_previous_task(how: str, mode: str) -> None:
    """The new task starts after the old one has stopped, even with a stop grace period of more than a minute."""

    async def scenario() -> None:
        fields = mode + FIRST + SLOW_STOP
        async with deployed(shop(fields)) as cluster:
            cluster.behaviour.stop_s = 90
            old = programs(cluster)
            await disturb(cluster, how, fields)
            for _ in range(100):
                await asyncio.sleep(1)
                assert len(programs(cluster)) <= 1
            assert programs(cluster) not in ([], old)

    run(scenario())


@pytest.mark.parametrize(("offset_ms", "new_leader"), [(HOUR_MS, False), (-HOUR_MS, False), (-HOUR_MS, True)])
def test_a_restart_delay_keeps_its_length(monkeypatch: pytest.MonkeyPatch, offset_ms: int, *, new_leader: bool) -> None:
    """Neither a clock step nor a leader with an earlier clock skips the delay or extends it by the difference."""

    async def scenario() -> None:
        async with deployed(shop(ONE + FIRST + DELAY)) as cluster:
            cluster.agents[0].end_programs(task_states.FAILED)
            await asyncio.sleep(2)
            if new_leader:
                await cluster.stop()
            step_clock(monkeypatch, offset_ms)
            if new_leader:
                await cluster.start()
            else:  # A label makes the leader look at the service. Unlike a new evaluation, it does not end the delay.
                spec = Spec(service=cluster.web.spec)
                spec.service.annotations.labels["a"] = "b"
                await request(cluster, spec=spec, wait_s=0)
            await asyncio.sleep(10)
            assert not programs(cluster)
            await cluster.converge(within_s=15)

    run(scenario())


@pytest.mark.parametrize("new_leader", [False, True])
@pytest.mark.parametrize("offset_ms", [HOUR_MS, -HOUR_MS])
def test_an_update_survives_a_clock_step(monkeypatch: pytest.MonkeyPatch, offset_ms: int, *, new_leader: bool) -> None:
    """An update neither stalls nor misses its progress deadline. The agents keep their own clocks."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            cluster.behaviour.stop_s = 4
            await cluster.apply(shop(V2))
            await asyncio.sleep(1)
            if new_leader:
                await cluster.stop()
            step_clock(monkeypatch, offset_ms)
            if new_leader:
                await cluster.start()
            await asyncio.sleep(25)
            assert update_state(cluster.web) == types.UPDATE_STATE_COMPLETED

    run(scenario())


@pytest.mark.parametrize("offset_ms", [HOUR_MS, -HOUR_MS])
def test_the_clock_may_step_inside_a_transaction(monkeypatch: pytest.MonkeyPatch, offset_ms: int) -> None:
    """Between whichever two readings the clock steps as an update starts, the new task waits for the old one."""
    read, readings_left = LoopClock.unix_ms, 0

    def read_and_count(clock: LoopClock) -> int:
        nonlocal readings_left
        if (readings_left := readings_left - 1) == 0:
            step_clock(monkeypatch, offset_ms)
        return read(clock)

    async def scenario(reading: int) -> bool:
        nonlocal readings_left
        async with deployed(shop(ONE + FIRST)) as cluster:
            await asyncio.sleep(100)  # a new leader waits in any case
            cluster.behaviour.stop_s, readings_left = 4, reading
            await cluster.apply(shop(ONE + FIRST + V2))
            await asyncio.sleep(1)
            has_stepped = readings_left <= 0
            for _ in range(15):
                assert len(programs(cluster)) <= 1, reading
                await asyncio.sleep(1)
            assert update_state(cluster.web) == types.UPDATE_STATE_COMPLETED, reading
            return has_stepped

    monkeypatch.setattr(LoopClock, "unix_ms", read_and_count)
    for reading in range(1, 500):
        step_clock(monkeypatch, 0)
        if not run(scenario(reading)):
            break


@pytest.mark.parametrize("offset_ms", [3000, -3000, -10_000])
@pytest.mark.parametrize("commit_s", [0, 2, 6])
def test_a_slow_commit_after_a_step_shortens_no_delay(
    monkeypatch: pytest.MonkeyPatch, offset_ms: int, commit_s: int
) -> None:
    """A time that was read after the step never moves into the past, however late the loops learn of it."""

    async def scenario() -> None:
        loops, node = bare_loops.BareLoops(), bare_loops.node(0)
        await loops.store.start()
        corrector = TimestampCorrector(loops.clock)
        step_clock(monkeypatch, offset_ms)
        node.status.since_unix_ms = written_ms = loops.clock.unix_ms()
        await loops.create(node)
        await asyncio.sleep(commit_s)
        corrector.observe(Node, node.id, None, loops.store.get(Node, node.id))

        def correct(transaction: Transaction) -> None:
            corrector.step(transaction)
            transaction.flush()

        await loops.store.update(correct, reason="test")
        (stored,) = loops.store.all(Node)
        assert stored.status.since_unix_ms >= written_ms

    run(scenario())


@pytest.mark.parametrize("offset_ms", [HOUR_MS, -HOUR_MS])
def test_reported_times_are_converted(offset_ms: int) -> None:
    """An event keeps its age when the node's clock differs from the leader's."""
    now_ms = 5 * HOUR_MS
    batch = StatusBatch(sent_at_unix_ms=now_ms + offset_ms)
    batch.updates.add().status.timestamp_unix_ms = now_ms + offset_ms - 700
    to_leader_time(batch, now_ms)
    assert batch.updates[0].status == types.TaskStatus(timestamp_unix_ms=now_ms - 700)


def test_power_loss_is_not_a_program_failure() -> None:
    """A lost task is replaced without a delay, and uses none of ``max_attempts``."""
    task = Task(restart_count=9, status=types.TaskStatus(state=task_states.FAILED, reason=types.FAILURE_REASON_LOST))
    decision = restart.decide_restart(task, [task], types.RestartPolicy(max_attempts=1), 0)
    assert (decision.restart, decision.delay_ms, decision.count) == (True, 0, 0)
