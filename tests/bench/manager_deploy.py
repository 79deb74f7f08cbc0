"""Measures the cost of a deploy in a real manager process, with a simulated agent that starts tasks instantly.

Usage: python tests/bench/manager_deploy.py [REPLICAS ...]
"""

import asyncio
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Task
from support.simulation.wire_agent import ManagerProcess, WireAgent, web_stack

FAILURES = 20


async def all_running(agent: WireAgent, count: int) -> None:
    """Waits until the manager reports all tasks as running."""
    while True:
        info = await agent.control.ClusterInfo(control.ClusterInfoRequest())
        if info.tasks_by_state["running"] == count:
            return
        await asyncio.sleep(0.005)


def _replaced(agent: WireAgent, victim: Task) -> bool:
    same = (task for task in agent.tasks.values() if task.slot == victim.slot and task.id != victim.id)
    return any(task.desired_state == 512 for task in same)


async def measure(replicas: int) -> None:
    """Times a deploy, the replacement of failed tasks, and the removal."""
    with tempfile.TemporaryDirectory() as directory:
        manager = ManagerProcess(Path(directory))
        await manager.start()
        agent = WireAgent(manager.socket)
        serving = asyncio.create_task(agent.serve())
        idle_kib, cpu_s, started = manager.pss_kib(), manager.cpu_s(), time.perf_counter()
        await agent.control.ApplyStack(control.ApplyStackRequest(spec=web_stack(replicas)))
        await all_running(agent, replicas)
        print(
            f"{replicas} replicas: deployed in {time.perf_counter() - started:.2f} s, "
            f"manager CPU {manager.cpu_s() - cpu_s:.2f} s, memory {idle_kib // 1024} -> {manager.pss_kib() // 1024} MiB"
        )
        recovery_times = []
        tasks = await agent.until(replicas)
        for victim in tasks[: min(FAILURES, replicas)]:
            started = time.perf_counter()
            await agent.report((victim.id, 704))
            while not _replaced(agent, victim):
                agent.assignments_changed.clear()
                await agent.assignments_changed.wait()
            recovery_times.append((time.perf_counter() - started) * 1000)
        recovery_times.sort()
        median_ms = recovery_times[len(recovery_times) // 2]
        print(f"  failure reported -> replacement assigned: median {median_ms:.1f} ms, worst {recovery_times[-1]:.1f}")
        started = time.perf_counter()
        await agent.control.RemoveStack(control.RemoveStackRequest(name="shop"))
        while (await agent.control.ClusterInfo(control.ClusterInfoRequest())).stacks:  # noqa: ASYNC110 - another process
            await asyncio.sleep(0.005)
        print(f"  removed in {time.perf_counter() - started:.2f} s, manager CPU total {manager.cpu_s():.2f} s")
        serving.cancel()
        await agent.close()
        await manager.stop()


async def main() -> None:
    """Measures each replica count with a new manager."""
    for replicas in [int(item) for item in sys.argv[1:]] or [10, 100]:
        await measure(replicas)


if __name__ == "__main__":
    asyncio.run(main())
