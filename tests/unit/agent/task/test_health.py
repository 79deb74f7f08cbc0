"""When to probe a container and what the results mean."""

import asyncio
import errno
import math
from dataclasses import replace
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from orch_agent.errors import LinkRefused
from orch_agent.task import connections
from orch_agent.task.health import HealthPlan, HealthView, after_probe, next_probe_in_s, plan_health, run_next_probe
from orch_images.model import HealthCheck
from orch_kernel import KernelError
from orch_proto import defaults
from orch_proto import types_pb2 as types

PLAN = HealthPlan(command=("true",), interval_s=30, timeout_s=30, retries=3, start_period_s=0, start_interval_s=5)


def probe(view: HealthView, *, passed: bool, age_s: float = 100.0, plan: HealthPlan = PLAN) -> HealthView:
    return after_probe(plan, view, passed=passed, output="", age_s=age_s)


def test_consecutive_failures_make_a_container_unhealthy() -> None:
    """The third consecutive failure makes a container unhealthy, and a success resets the count."""
    view = HealthView(types.HEALTH_STATE_HEALTHY)
    view = probe(probe(view, passed=False), passed=False)
    assert view.state == types.HEALTH_STATE_HEALTHY
    view = probe(view, passed=True)
    view = probe(probe(view, passed=False), passed=False)
    assert view.state == types.HEALTH_STATE_HEALTHY
    assert probe(view, passed=False).state == types.HEALTH_STATE_UNHEALTHY


def test_failures_within_the_start_period_do_not_count() -> None:
    """Failures during the start period are ignored, and one success ends that period."""
    plan = replace(PLAN, start_period_s=60)
    view = HealthView()
    for _ in range(10):
        view = probe(view, passed=False, age_s=10, plan=plan)
    assert view.state == types.HEALTH_STATE_STARTING
    assert view.failing_streak == 0
    view = probe(view, passed=True, age_s=11, plan=plan)
    assert view.state == types.HEALTH_STATE_HEALTHY
    for _ in range(3):
        view = probe(view, passed=False, age_s=12, plan=plan)
    assert view.state == types.HEALTH_STATE_UNHEALTHY


@given(results=st.lists(st.booleans(), max_size=30), retries=st.integers(1, 5))
def test_unhealthy_exactly_when_the_last_retries_results_are_failures(results: list[bool], retries: int) -> None:
    """Outside a start period the state follows from the results alone."""
    plan = replace(PLAN, retries=retries)
    view = HealthView()
    for index, passed in enumerate(results):
        view = probe(view, passed=passed, plan=plan)
        recent = results[max(0, index + 1 - retries) : index + 1]
        failed = len(recent) == retries and not any(recent)
        assert (view.state == types.HEALTH_STATE_UNHEALTHY) == failed


def test_the_output_of_a_probe_is_bounded() -> None:
    """No more than the last 4096 characters of a probe's output are kept."""
    view = after_probe(PLAN, HealthView(), passed=False, output="x" * 100_000 + "end", age_s=1)
    assert len(view.last_output) == defaults.HEALTH_OUTPUT_BYTES
    assert view.last_output.endswith("end")


def test_probes_cannot_run_without_a_pause() -> None:
    """Neither an image nor an interval of 0, which means the default, evades the minimum for teams."""
    least_s, image = defaults.TEAM_PROBE_MS / 1000, HealthCheck(("CMD", "true"), 1e-9, start_interval_s=1e-9)
    for config in (types.HealthConfig(), types.HealthConfig(interval_ms=0, start_interval_ms=0)):
        plan = plan_health(config, image, None)
        assert plan is not None
        assert (plan.interval_s, plan.start_interval_s) == (least_s, least_s)


def test_service_check_overrides_the_image() -> None:
    """A service's test replaces the image's, timing options alone keep the image's test, and NONE disables it."""
    image = HealthCheck(test=("CMD", "/image-check"), interval_s=7.0, retries=5)
    own = plan_health(types.HealthConfig(test=["CMD-SHELL", "exit 0"]), image, None)
    assert own is not None
    assert own.command == ("/bin/sh", "-c", "exit 0")
    times = plan_health(types.HealthConfig(interval_ms=1500), image, None)
    assert times is not None
    assert (times.command, times.interval_s, times.retries) == (("/image-check",), 1.5, 5)
    assert plan_health(types.HealthConfig(test=["NONE"]), image, None) is None
    assert plan_health(types.HealthConfig(), None, None) is None


def test_a_new_container_is_probed_soon() -> None:
    """The first probe does not wait for a full interval, so a healthy task reaches RUNNING quickly."""
    assert next_probe_in_s(PLAN, HealthView(), 0.0) <= 1.0
    assert next_probe_in_s(PLAN, HealthView(types.HEALTH_STATE_HEALTHY), 50.0) == PLAN.interval_s


def test_a_late_first_probe_does_not_wait_for_the_interval() -> None:
    """The first probe is prompt however old the container is. Later ones are not, even after a silent failure."""
    plan = replace(PLAN, start_period_s=60)
    assert next_probe_in_s(PLAN, HealthView(), 20.0) <= 1.0
    assert next_probe_in_s(plan, probe(HealthView(), passed=False, age_s=0.5, plan=plan), 0.6) == plan.start_interval_s


def start(plan: HealthPlan, *, up_at_s: float = math.inf, probe_s: float = 0.0) -> tuple[float, int]:
    """Probes a container until it is healthy or unhealthy, and returns its uptime and the number of probes."""
    view, age_s, probes = HealthView(), 0.0, 0
    while view.state == types.HEALTH_STATE_STARTING:
        age_s += next_probe_in_s(plan, view, age_s)
        view = after_probe(plan, view, passed=age_s >= up_at_s, output="", age_s=age_s, duration_s=probe_s)
        age_s += probe_s
        probes += 1
    return age_s, probes


@pytest.mark.parametrize("up_at_s", [0.1, 2, 10, 50])
def test_a_task_is_found_healthy_soon_after_it_is_up(up_at_s: float) -> None:
    """With the default timing, probing adds at most a fifth to a task's start. A container keeps Docker's timing."""
    assert start(replace(PLAN, gates_traffic=True), up_at_s=up_at_s)[0] <= up_at_s * 1.2 + 0.2
    assert start(PLAN, up_at_s=up_at_s)[0] in (0.5, 30.5, 60.5)


def test_a_broken_task_fails_after_about_a_minute() -> None:
    """The extra probes are few, and do not put off the failure of a task that never passes."""
    failed_at_s, probes = start(replace(PLAN, gates_traffic=True))
    assert 60 < failed_at_s < 66
    assert probes < 35


@given(
    interval_s=st.sampled_from([0.1, 1, 7, 30]),
    start_interval_s=st.sampled_from([0.2, 5, 60]),
    start_period_s=st.sampled_from([0, 3, 61]),
    retries=st.integers(1, 4),
    probe_s=st.sampled_from([0, 0.05, 30]),
)
def test_frequent_probes_never_fail_a_task_earlier(
    interval_s: float, start_interval_s: float, start_period_s: float, retries: int, probe_s: float
) -> None:
    """A slow starter has at least the time that it would have with one probe in each interval."""
    plan = HealthPlan(("true",), interval_s, 30, retries, start_period_s, start_interval_s)
    failed_at_s, _ = start(replace(plan, gates_traffic=True), probe_s=probe_s)
    assert failed_at_s >= interval_s
    # When the first probe after the start period begins depends on how long the earlier ones have taken.
    assert failed_at_s + (probe_s if start_period_s else 0) + 1e-6 >= start(plan, probe_s=probe_s)[0]


@pytest.mark.parametrize(
    ("error", "counts"),
    [
        *((LinkRefused(kind, "no"), False) for kind in ("refused", "internal", KernelError.kind)),
        *((LinkRefused(kind, "no"), True) for kind in ("invalid_config", "too_large", "wrong_state")),
        (OSError(errno.EMFILE, ""), False),
        (KernelError("setns", errno.ENOMEM), False),
        (KernelError("setns", errno.EINVAL), True),
    ],
)
def test_only_the_tasks_own_failures_count(error: Exception, monkeypatch: pytest.MonkeyPatch, *, counts: bool) -> None:
    """A check that the node cannot start neither extends nor ends a series of failures."""
    namespaces = Mock(open_socket=Mock(side_effect=[OSError(errno.ECONNREFUSED, ""), error]))
    monkeypatch.setattr(connections, "_namespaces", lambda: namespaces)
    probing = run_next_probe(
        Mock(execute=AsyncMock(side_effect=error)),
        "task",
        replace(PLAN, interval_s=0, port=0 if isinstance(error, LinkRefused) else 80),
        HealthView(types.HEALTH_STATE_HEALTHY, failing_streak=2),
        age_s=lambda: 100,
        is_paused=lambda: False,
        connect=partial(connections.connect_inside, "netns", []),
    )
    view = asyncio.run(probing)
    expected = (types.HEALTH_STATE_UNHEALTHY, 3) if counts else (types.HEALTH_STATE_HEALTHY, 2)
    assert (view.state, view.failing_streak) == expected


def test_probe_that_fails_during_a_freeze_does_not_count() -> None:
    """A snapshot cannot make a task unhealthy, and does not use up its start period."""
    execute = AsyncMock(return_value=Mock(timed_out=True))
    probing = run_next_probe(
        Mock(execute=execute),
        "task",
        replace(PLAN, interval_s=0, retries=1, start_period_s=80),
        HealthView(),
        age_s=lambda: 100,
        is_paused=lambda: False,
        connect=Mock(),
        frozen_s=lambda: 30 if execute.called else 0,
    )
    assert asyncio.run(probing).failing_streak == 0
    assert execute.call_count == 2
