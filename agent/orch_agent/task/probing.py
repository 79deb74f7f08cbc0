"""Asks a container whether it is healthy."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.runtime import Runtime
from orch_agent.task.health import HealthPlan, HealthView, after_probe, next_probe_in_s
from orch_proto import defaults


async def next_view(
    runtime: Runtime,
    container_id: str,
    plan: HealthPlan,
    view: HealthView,
    *,
    age_s: Callable[[], float],
    is_paused: Callable[[], bool],
) -> HealthView:
    """Waits until the next probe is due, runs it and returns the new health.

    Args:
        runtime: runs the probe.
        container_id: the container to probe.
        plan: the health check.
        view: the health before the probe.
        age_s: returns the container's uptime.
        is_paused: returns whether the container is paused. A paused container is not probed.
    """
    while True:
        await asyncio.sleep(next_probe_in_s(plan, view, age_s()))
        if is_paused():
            continue
        age = age_s()
        try:
            probe = await runtime.execute(
                container_id,
                plan.command,
                timeout_s=plan.timeout_s,
                max_output_bytes=defaults.HEALTH_OUTPUT_BYTES,
                reap=True,
            )
        except LinkLost:
            continue  # The runtime is restarting, which does not count as a failed probe.
        except LinkRefused as error:
            passed, output = False, str(error)
        else:
            passed = probe.exit_code == 0 and not probe.timed_out
            output = probe.output if not probe.timed_out else f"timed out after {plan.timeout_s:g} s"
        return after_probe(plan, view, passed=passed, output=output, age_s=age)
