"""Reporting task statuses to the leader."""

import asyncio

from orch_agent.worker.reporter import BURST_TASKS, StatusReporter
from orch_proto import types_pb2 as types
from support.simulation import virtual_time


def status(state: types.TaskState.ValueType) -> types.TaskStatus:
    return types.TaskStatus(state=state)


def test_only_the_newest_status_of_a_task_is_sent() -> None:
    """Queued statuses are reduced to the latest one for each task."""

    async def scenario() -> None:
        reporter = StatusReporter()
        reporter.report("a", status(types.TASK_STATE_ACCEPTED))
        reporter.report("a", status(types.TASK_STATE_PREPARING))
        reporter.report("b", status(types.TASK_STATE_ACCEPTED))
        batch = await reporter.next_batch()
        assert {update.task_id: update.status.state for update in batch.updates} == {
            "a": types.TASK_STATE_PREPARING,
            "b": types.TASK_STATE_ACCEPTED,
        }

    asyncio.run(scenario())


def test_only_one_batch_is_in_flight() -> None:
    """The next batch waits for the previous acknowledgement and contains everything queued since."""

    async def scenario() -> None:
        reporter = StatusReporter()
        reporter.report("a", status(types.TASK_STATE_ACCEPTED))
        first = await reporter.next_batch()
        reporter.report("a", status(types.TASK_STATE_RUNNING))
        waiting = asyncio.create_task(reporter.next_batch())
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert not waiting.done()
        assert not reporter.is_acknowledged("a")
        reporter.acknowledged(first.batch)
        second = await asyncio.wait_for(waiting, 20)
        assert second.updates[0].status.state == types.TASK_STATE_RUNNING
        reporter.acknowledged(second.batch)
        assert reporter.is_acknowledged("a")

    asyncio.run(scenario())


def test_a_failure_does_not_wait_for_a_deferred_acknowledgement() -> None:
    """Only a batch of running tasks permits one. The next batch goes at once, and its acknowledgement covers both."""

    async def scenario() -> None:
        reporter = StatusReporter()
        reporter.report("a", status(types.TASK_STATE_RUNNING))
        first = await reporter.next_batch()
        reporter.report("b", status(types.TASK_STATE_FAILED))
        second = await asyncio.wait_for(reporter.next_batch(), 20)
        assert (first.ack_may_wait, second.ack_may_wait, len(second.updates)) == (True, False, 1)
        assert not reporter.is_acknowledged("a")
        reporter.acknowledged(second.batch)
        assert all(map(reporter.is_acknowledged, "ab"))

    asyncio.run(scenario())


def test_a_lost_session_loses_no_status() -> None:
    """Statuses in flight when a session ends are resent unless newer ones replace them."""

    async def scenario() -> None:
        reporter = StatusReporter()
        reporter.report("a", status(types.TASK_STATE_ACCEPTED))
        reporter.report("b", status(types.TASK_STATE_ACCEPTED))
        await reporter.next_batch()
        reporter.report("b", status(types.TASK_STATE_FAILED))
        reporter.session_ended()
        again = await asyncio.wait_for(reporter.next_batch(), 20)
        assert {update.task_id: update.status.state for update in again.updates} == {
            "a": types.TASK_STATE_ACCEPTED,
            "b": types.TASK_STATE_FAILED,
        }

    asyncio.run(scenario())


def test_long_errors_arrive_in_bounded_batches() -> None:
    """Every status is sent, and a shortened error keeps its end, which holds the reason."""

    async def scenario() -> None:
        reporter = StatusReporter()
        waiting = {str(number) for number in range(300)}
        for task_id in waiting:
            reporter.report(task_id, types.TaskStatus(error="x" * 100_000 + ": name too long"))
        while waiting:
            batch = await asyncio.wait_for(reporter.next_batch(), 20)
            assert batch.ByteSize() < 2 << 20
            for update in batch.updates:
                assert update.status.error.endswith("name too long")
                waiting.remove(update.task_id)
            reporter.acknowledged(batch.batch)

    asyncio.run(scenario())


def test_a_burst_of_starts_is_reported_in_few_batches() -> None:
    """Its progress is still reported, and its last statuses do not wait."""

    async def scenario() -> None:
        reporter = StatusReporter()
        batches = []

        async def send() -> None:
            while True:
                batches.append(await reporter.next_batch())
                reporter.acknowledged(batches[-1].batch)

        sender = asyncio.create_task(send())
        task_ids = [f"task{number}" for number in range(100)]
        for task_id in task_ids:
            reporter.report(task_id, status(types.TASK_STATE_STARTING))
        for task_id in task_ids:
            reporter.report(task_id, status(types.TASK_STATE_RUNNING))
            await asyncio.sleep(0.01)
        sender.cancel()
        assert all(map(reporter.is_acknowledged, task_ids))
        assert len(batches) == 4 + BURST_TASKS

    virtual_time.run(scenario())
