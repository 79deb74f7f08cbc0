"""Health checks: a pure state machine that schedules probes and interprets results, and the code that runs them.

The rules are Docker's (``HEALTHCHECK`` in the Dockerfile reference): failures during the start period do not count, one
success ends the start period, and ``retries`` consecutive failures make the container unhealthy.

A service's task gets no traffic until its first probe passes, so it is probed much more frequently while it
starts. Most of those failures do not count, which leaves a slow starter all the time that its settings give it.
"""

import asyncio
import os
from collections.abc import Callable
from dataclasses import dataclass, replace

from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.runtime import Runtime
from orch_agent.task.port_probes import Connector, probe_port
from orch_images.model import HealthCheck
from orch_model.services.port_checks import has_port_check
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_runtime.errors import InvalidConfig, WrongState
from orch_support import loggers

log = loggers.get("task")
#: The kinds of runtime error that the task's own settings or state cause, and which count as a failed probe. All other
#: kinds are the node's fault.
_OWN_REFUSALS = frozenset({InvalidConfig.kind, WrongState.kind, "too_large"})


@dataclass(frozen=True, slots=True)
class HealthPlan:
    """A health check with all defaults applied. Durations are in seconds."""

    command: tuple[str, ...]
    interval_s: float
    timeout_s: float
    retries: int
    start_period_s: float
    start_interval_s: float
    #: The port of an HTTP or TCP check, which has no command. The node requests `path` from this port, or only connects
    #: if `path` is empty.
    port: int = 0
    path: str = ""
    #: Whether the container gets traffic only once it is healthy. That is true of a service's task, but not of a
    #: standalone container.
    gates_traffic: bool = False


@dataclass(frozen=True, slots=True)
class HealthView:
    """A container's health after the latest probe."""

    state: types.HealthState.ValueType = types.HEALTH_STATE_STARTING
    failing_streak: int = 0
    last_output: str = ""
    was_probed: bool = False
    #: The container's uptime at the end of the last probe that counted as a failure.
    counted_at_s: float = 0.0


def plan_health(
    config: types.HealthConfig, image: HealthCheck | None, image_shell: tuple[str, ...] | None
) -> HealthPlan | None:
    """Merges a service's health check with its image's, and applies the defaults.

    Returns None if there is no health check or it is disabled. As in Docker, a service that sets only the timing keeps
    the image's test.
    """
    test = tuple(config.test) or (image.test if image else ())
    command: tuple[str, ...]
    if has_port_check(config):
        command = ()
        image = None  # Ignore the image's timing, which was chosen for the image's own test.
    elif not test or test[0] == "NONE":
        return None
    elif test[0] == "CMD":
        command = test[1:]
    elif test[0] == "CMD-SHELL":
        command = (*(image_shell or ("/bin/sh", "-c")), *test[1:])
    else:
        command = test

    def seconds(field: str, from_image: float | None, default_ms: int) -> float:
        if config.HasField(field):  # type: ignore[arg-type]  # the names below are fields
            return float(getattr(config, field)) / 1000
        return from_image if from_image is not None else default_ms / 1000

    def interval(field: str, from_image: float | None, default_ms: int) -> float:
        # As in Docker, 0 means the default. Anyone can write an image, so an image's interval is subject to the same
        # minimum as a team's.
        inherited_s = max(from_image or default_ms / 1000, defaults.TEAM_PROBE_MS / 1000)
        return float(getattr(config, field)) / 1000 or inherited_s

    return HealthPlan(
        command=command,
        port=config.http.port or config.tcp_port,
        path=config.http.path,
        interval_s=interval("interval_ms", image.interval_s if image else None, defaults.HEALTH_INTERVAL_MS),
        timeout_s=seconds("timeout_ms", image.timeout_s if image else None, defaults.HEALTH_TIMEOUT_MS),
        retries=_retries(config, image),
        start_period_s=seconds(
            "start_period_ms", image.start_period_s if image else None, defaults.HEALTH_START_PERIOD_MS
        ),
        start_interval_s=interval(
            "start_interval_ms", image.start_interval_s if image else None, defaults.HEALTH_START_INTERVAL_MS
        ),
    )


def _retries(config: types.HealthConfig, image: HealthCheck | None) -> int:
    if config.HasField("retries"):
        return config.retries or 1
    if image and image.retries:
        return image.retries
    return defaults.HEALTH_RETRIES


def after_probe(
    plan: HealthPlan, view: HealthView, *, passed: bool, output: str, age_s: float, duration_s: float = 0.0
) -> HealthView:
    """Returns the container's new health state and failure count, given the result of one probe.

    Args:
        plan: the health check.
        view: the health before the probe.
        passed: whether the probe succeeded in time.
        output: the probe's output.
        age_s: the container's uptime when the probe started.
        duration_s: how long the probe took.
    """
    view = replace(view, last_output=output[-defaults.HEALTH_OUTPUT_BYTES :], was_probed=True)
    if passed:
        return replace(view, state=types.HEALTH_STATE_HEALTHY, failing_streak=0)
    if view.state == types.HEALTH_STATE_STARTING and age_s < _failures_count_from_s(plan, view):
        return view
    streak = view.failing_streak + 1
    state = types.HEALTH_STATE_UNHEALTHY if streak >= plan.retries else view.state
    return replace(view, state=state, failing_streak=streak, counted_at_s=age_s + duration_s)


def _failures_count_from_s(plan: HealthPlan, view: HealthView) -> float:
    """Returns the uptime from which the next failed probe of a starting container counts against its retries."""
    if not plan.gates_traffic:
        return plan.start_period_s
    if view.failing_streak:
        return view.counted_at_s + plan.interval_s
    if plan.retries == 1:  # The first failure that counts ends the task.
        return plan.start_period_s + plan.interval_s
    return plan.start_period_s + min(plan.interval_s, plan.start_interval_s)


def readiness_delay_s(age_s: float) -> float:
    """Returns the seconds until the next readiness check of a task with this uptime.

    The delay is a fifth of the uptime, so it adds at most that share to any start, and a slow start costs few probes.
    """
    return max(age_s / 5, defaults.START_PROBE_MIN_MS / 1000)


def next_probe_in_s(plan: HealthPlan, view: HealthView, age_s: float) -> float:
    """Returns the seconds until the next health probe, from the end of the last probe or the container's start.

    A service's task is probed often until its first pass. A standalone container follows Docker, which uses the start
    interval only during the start period, except that its first probe comes within a second.
    """
    if view.state != types.HEALTH_STATE_STARTING:
        return plan.interval_s
    quick_s = min(plan.interval_s, plan.start_interval_s)
    first_s = min(quick_s / 10, 1.0)
    if plan.gates_traffic:
        delay_s = min(readiness_delay_s(age_s), quick_s if view.was_probed else first_s)
        # Probe as soon as a failure counts, so that a broken task does not take longer to fail with every retry.
        counts_in_s = _failures_count_from_s(plan, view) - age_s
        return min(delay_s, counts_in_s) if counts_in_s > 0 else delay_s
    if not view.was_probed:
        return first_s
    return quick_s if age_s < plan.start_period_s else plan.interval_s


async def run_next_probe(
    runtime: Runtime,
    container_id: str,
    plan: HealthPlan,
    view: HealthView,
    *,
    age_s: Callable[[], float],
    is_paused: Callable[[], bool],
    connect: Connector,
    frozen_s: Callable[[], float] = lambda: 0.0,
) -> HealthView:
    """Waits until the next probe is due, runs it and returns the new health.

    Args:
        runtime: runs the probe.
        container_id: the container to probe.
        plan: the health check.
        view: the health before the probe.
        age_s: returns the container's uptime.
        is_paused: returns whether the container is paused. A paused container is not probed.
        connect: connects to a port of the container.
        frozen_s: returns how long snapshots have frozen the container. That time does not use up the start period, and
            a probe that fails during it does not count.
    """
    while True:
        await asyncio.sleep(next_probe_in_s(plan, view, age_s() - frozen_s()))
        if is_paused():
            continue
        frozen_before_s = frozen_s()
        age = age_s() - frozen_before_s
        try:
            passed, output = await _probe(runtime, container_id, plan, connect)
        except OSError as error:
            return _after_skipped_probe(container_id, view, os.strerror(error.errno or 0))
        except LinkLost:
            continue  # The runtime is restarting, which does not count as a failed probe.
        except LinkRefused as error:
            if error.kind not in _OWN_REFUSALS:
                return _after_skipped_probe(container_id, view, str(error))
            passed = False
            output = str(error)
        if passed or frozen_s() == frozen_before_s:
            duration_s = age_s() - frozen_s() - age
            return after_probe(plan, view, passed=passed, output=output, age_s=age, duration_s=duration_s)


async def _probe(runtime: Runtime, container_id: str, plan: HealthPlan, connect: Connector) -> tuple[bool, str]:
    """Runs one command, HTTP or TCP health probe, and returns whether it passed and its output."""
    if plan.port or plan.path:
        return await probe_port(connect, plan.port, plan.path, plan.timeout_s)
    probe = await runtime.execute(
        container_id, plan.command, timeout_s=plan.timeout_s, max_output_bytes=defaults.HEALTH_OUTPUT_BYTES, reap=True
    )
    if probe.timed_out:
        return False, f"timed out after {plan.timeout_s:g} s"
    return probe.exit_code == 0, probe.output


def _after_skipped_probe(container_id: str, view: HealthView, reason: str) -> HealthView:
    """Returns the container's health after a probe that the node could not start, and logs the reason.

    The state and the failure count stay as they were, because the container is not at fault: another task may have used
    up the node's resources.
    """
    output = f"the node could not start the check: {reason}"
    if output != view.last_output:
        log.warning("task.health_check_skipped", task=container_id, why=reason)
    return replace(view, last_output=output, was_probed=True)
