"""Runs a service's post_start and pre_stop hooks."""

import asyncio
from collections.abc import Sequence

from orch_agent.errors import LinkLost, LinkRefused, TaskFailure
from orch_agent.runtime import Runtime
from orch_proto import defaults
from orch_proto import types_pb2 as types


async def run_hooks(runtime: Runtime, task_id: str, kind: str, hooks: Sequence[types.Hook], timeout_s: float) -> None:
    """Runs a task's post_start or pre_stop hooks in its container, one after another.

    Args:
        runtime: the container runtime.
        task_id: the container's ID.
        kind: the hooks' key in the stack file, for error messages.
        hooks: the commands.
        timeout_s: the total timeout for all hooks.

    Raises:
        TaskFailure: a hook failed or timed out. The remaining hooks were skipped. The message quotes the hook's output,
            so it must not be logged.
    """
    deadline = asyncio.get_running_loop().time() + timeout_s
    for number, hook in enumerate(hooks, 1):
        what = f"{kind} hook {number}"
        remaining_s = max(deadline - asyncio.get_running_loop().time(), 0.001)
        try:
            result = await runtime.execute(
                task_id,
                hook.command,
                timeout_s=remaining_s,
                max_output_bytes=defaults.HEALTH_OUTPUT_BYTES,
                env=hook.env,
                working_dir=hook.working_dir,
                user=hook.user,
            )
        except (LinkLost, LinkRefused) as error:
            raise TaskFailure(f"{what}: {error}", types.FAILURE_REASON_HOOK) from error
        if result.timed_out:
            raise TaskFailure(f"{what}: timed out after {timeout_s:g} s", types.FAILURE_REASON_HOOK)
        if result.exit_code:
            output = result.output.strip()[-200:]
            raise TaskFailure(
                f"{what}: exit code {result.exit_code}" + (f": {output}" if output else ""), types.FAILURE_REASON_HOOK
            )
