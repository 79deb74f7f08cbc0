"""A node's history of usage keeps peaks and finished tasks, in bounded memory and across restarts."""

import asyncio
import math
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_agent.observability.usage import UsageRecorder
from orch_agent.observability.usage_history import Reading, UsageHistory
from orch_model.request_limits.check import violations
from orch_model.usage import pack, unpack
from orch_proto import defaults
from orch_proto.node_pb2 import UsageCall, UsageResult
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import FAILURE_REASON_OOM, TASK_STATE_FAILED, TaskStatus

STEP, COARSE, HOUR = 10_000, 300_000, 3_600_000
START = 1_800_000_000_000
NODE = Reading(2, 4096, 8192)
TASKS, SERVICES = UsageCall.DETAIL_TASKS, UsageCall.DETAIL_SERVICES


def task(name: str, service: str = "web", slot: int = 1) -> Task:
    return Task(id=name, service_id=service, stack_id="shop", slot=slot)


async def no_requests() -> dict[str, list[int]]:
    return {}


def ask(
    history: UsageHistory, since: int, step: int, steps: int, detail: UsageCall.Detail.ValueType = TASKS
) -> UsageResult:
    call = UsageCall(since_unix_ms=since, step_ms=step, steps=steps, detail=detail)
    return history.answer(call, since + step * steps)


def test_longer_steps_keep_the_average_and_the_peaks() -> None:
    """A spike of ten seconds is still there when only the steps of five minutes are left."""
    history = UsageHistory()
    for step in range(2 * 360):
        history.record(START + step * STEP, NODE, [(task("a"), Reading(31, 900) if step == 40 else Reading(1, 100))])
    result = ask(history, START, COARSE, 3)
    assert list(unpack(result.series[0].cpu)) == [1, 2, 1]
    assert list(unpack(result.series[0].cpu_peak)) == [1, 31, 1]
    assert list(unpack(result.series[0].memory)) == [100, 900, 100]
    assert list(unpack(result.node.disk)) == [8192] * 3
    assert not ask(history, START, STEP, 60).series[0].cpu
    assert list(unpack(ask(history, START + HOUR, STEP, 360).series[0].memory)) == [100] * 360


def test_a_week_outlasts_daily_releases_and_restarts() -> None:
    """The service and its replaced tasks keep their peaks, and the saved history stops growing after a week."""
    history, sizes = UsageHistory(), []
    for day in range(10):
        for hour in range(24):
            readings = [(task(f"day{day}"), Reading(1, 900 if (day, hour) == (3, 5) else 100))]
            history.record(START + (24 * day + hour) * HOUR, NODE, readings)
        saved, history = history.dump(), UsageHistory()
        history.load(saved)
        sizes.append(len(saved))
    (service,) = ask(history, START + 72 * HOUR, HOUR, 168, SERVICES).series
    assert list(unpack(service.memory)) == [100] * 5 + [900] + [100] * 162
    peaks = {each.task_id: max(unpack(each.memory)) for each in ask(history, START + 72 * HOUR, 168 * HOUR, 1).series}
    assert peaks == {"day3": 900} | {f"day{day}": 100 for day in range(4, 10)}
    assert sizes[-1] == sizes[-2]


def test_a_history_without_hourly_series_keeps_its_day() -> None:
    """Version 0.2.0 saved none. They are derived from the steps of five minutes, with the same averages and peaks."""
    history, restored = UsageHistory(), UsageHistory()
    for step in range(500):
        history.record(START + step * STEP, NODE, [(task("a"), Reading(step % 7, step))])
    restored.load(UsageResult(series=UsageResult.FromString(history.dump()).series).SerializeToString())
    assert restored.dump() == history.dump()


def test_a_service_is_the_sum_of_the_tasks_that_ran_at_the_same_time() -> None:
    """Thirty tasks that follow each other do not look like thirty replicas."""
    history = UsageHistory()
    for step in range(30):
        history.record(START + step * STEP, NODE, [(task(f"a{step}"), Reading(1, 100)), (task("b"), Reading(2, 50))])
    (series,) = ask(history, START, COARSE, 1, SERVICES).series
    assert (list(unpack(series.cpu)), list(unpack(series.memory))) == ([3], [150])
    assert (series.latest.cpu, series.latest.memory_bytes) == (3, 100)


def test_a_memory_kill_ends_at_the_limit() -> None:
    """The curve outlasts the task, and shows the peak that fell between two samples. It has no latest reading."""
    history, killed = UsageHistory(), task("a")
    killed.spec.resources.limits.memory_bytes = 256
    for step in range(3):
        history.record(START + step * STEP, NODE, [(killed, Reading(1, 50 * (step + 1)))])
    status = TaskStatus(timestamp_unix_ms=START + 35_000, reason=FAILURE_REASON_OOM, container={"oom_killed": True})
    history.record_end(killed, status)
    (series,) = ask(history, START - 2 * STEP, STEP, 6).series
    assert (series.first_step, list(unpack(series.memory))) == (2, [50, 100, 150, 256])
    assert series.failure == FAILURE_REASON_OOM
    assert not series.HasField("latest")


def test_a_crash_loop_displaces_only_its_own_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The number of series is bounded, and after a week nothing is left."""
    monkeypatch.setattr(defaults, "USAGE_FINISHED_SERIES", 10)
    history = UsageHistory()
    history.record(START, NODE, [(task("rare", "db"), Reading(1, 1))])
    for step in range(1, 100):
        history.record(START + step * STEP, NODE, [(task(f"loop{step}"), Reading(1, 1))])
    kept = {series.task_id for series in ask(history, START, STEP, 100).series}
    assert kept == {"rare", *(f"loop{step}" for step in range(91, 100))}
    history.record(START + 171 * HOUR, NODE, [])
    assert len(history.dump()) < 200


def test_the_history_survives_a_restart_but_is_not_current() -> None:
    """Old readings are never given as the latest."""
    history, restored = UsageHistory(), UsageHistory()
    history.record(START, NODE, [(task("a"), Reading(1, 100))])
    assert ask(history, START, STEP, 1).node.HasField("latest")
    restored.load(history.dump())
    assert ask(restored, START, STEP, 9) == ask(history, START, STEP, 9)
    assert not ask(history, START, STEP, 9).node.HasField("latest")


@given(
    st.lists(st.sampled_from([STEP, STEP, 0, -STEP, -2 * HOUR, COARSE, 9000 * HOUR]), max_size=12),
    st.integers(-2 * HOUR, HOUR),
    st.sampled_from([0, 1, STEP, 3 * STEP, COARSE, HOUR, 168 * HOUR]),
    st.integers(0, defaults.USAGE_STEPS),
)
def test_any_clock_and_call_give_a_valid_answer(jumps: list[int], since: int, step: int, steps: int) -> None:
    """An answer outside the request limits would cost the node its session."""
    history, at = UsageHistory(), START
    for jump in jumps:
        history.record(at := at + jump, NODE, [(task("a"), Reading(1, 100))])
    result = ask(history, at + since, step, steps)
    assert not list(violations(result))
    assert all(item.first_step + len(unpack(item.cpu)) <= steps for item in (result.node, *result.series))
    assert len(history.dump()) < 40_000


@pytest.mark.parametrize("data", [pack([1, math.nan]), pack([math.inf]), pack([2, -1]), pack([1e30]), b"abc"])
def test_impossible_figures_are_refused(data: bytes) -> None:
    """Neither a node nor a damaged file can put them into a chart."""
    with pytest.raises(ValueError, match="not valid"):
        unpack(data)


def test_the_history_is_on_the_disk_before_it_replaces_the_old(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a power cut leaves an empty file, and the whole week is lost."""
    file, was_replaced = tmp_path / "history", []
    monkeypatch.setattr(os, "fsync", lambda _: was_replaced.append(file.exists()))
    UsageRecorder(cast("Any", None), {}, tmp_path, no_requests)._save()
    assert was_replaced == [False, True]


def test_a_stop_keeps_the_tasks_that_ended_since_the_last_sample(tmp_path: Path) -> None:
    """A restart of orchd must not hide that a task ran out of memory."""

    async def scenario() -> None:
        has_started = asyncio.Event()

        async def stats() -> list[object]:
            has_started.set()
            return []

        recorder = UsageRecorder(cast("Any", SimpleNamespace(stats=stats)), {}, tmp_path, no_requests)
        running = asyncio.create_task(recorder.run())
        await has_started.wait()
        status = TaskStatus(state=TASK_STATE_FAILED, timestamp_unix_ms=START, reason=FAILURE_REASON_OOM)
        status.container.started_at_unix_ms = START
        recorder.task_changed(task("a"), status)
        running.cancel()
        await asyncio.wait([running])

    asyncio.run(scenario())
    history = UsageHistory()
    history.load((tmp_path / "history").read_bytes())
    assert [series.failure for series in ask(history, START, STEP, 1).series] == [FAILURE_REASON_OOM]
