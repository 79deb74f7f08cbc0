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
    """Waits until the next probe is due, and returns what it makes of the last view.

    Args:
        runtime: runs the probe.
        container_id: where.
        plan: the health check.
        view: what was known.
        age_s: seconds since the container's start.
        is_paused: whether it is frozen now: it answers nothing then, and is not asked.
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
            continue  # the runtime is being restarted: no answer is no failure
        except LinkRefused as error:
            passed, output = False, str(error)
        else:
            passed = probe.exit_code == 0 and not probe.timed_out
            output = probe.output if not probe.timed_out else f"no answer in {plan.timeout_s:g} s"
        return after_probe(plan, view, passed=passed, output=output, age_s=age)
