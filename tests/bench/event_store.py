"""Measures what recording events adds to a deploy in a real manager process, and how fast a full store is read.

Usage: python tests/bench/event_store.py [--replicas 100 1000] [--rounds 5]
"""

import argparse
import asyncio
import statistics
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))

from bench.manager_deploy import all_running
from orch_manager.events.database import EventDatabase
from orch_proto import control_pb2 as control
from orch_proto.types_pb2 import OBJECT_KIND_TASK
from support.simulation.wire_agent import ManagerProcess, WireAgent, web_stack

_RUN = "import runpy; runpy.run_module('orch_manager', run_name='__main__')"
_DISABLE = "from orch_manager.events.recorder import EventRecorder as R; R._queue_entry = lambda *_: None; "
PROGRAMS = {"without": ("-c", _DISABLE + _RUN), "with": ("-c", _RUN)}
#: Longer than the delay before events are saved.
SETTLE_S = 2.2
STORED_EVENTS = 120_000


async def deploy(program: tuple[str, str], replicas: int) -> tuple[float, float]:
    """Returns the duration of a deploy, and the manager's CPU time until its events are saved."""
    with tempfile.TemporaryDirectory() as directory:
        manager = ManagerProcess(Path(directory))
        await manager.start(program)
        agent = WireAgent(manager.socket)
        serving = asyncio.create_task(agent.serve())
        try:
            await agent.assignments_changed.wait()
            cpu_s, started = manager.cpu_s(), time.perf_counter()
            await agent.control.ApplyStack(control.ApplyStackRequest(spec=web_stack(replicas)))
            await all_running(agent, replicas)
            duration_s = time.perf_counter() - started
            await asyncio.sleep(SETTLE_S)
            return duration_s, manager.cpu_s() - cpu_s
        finally:
            serving.cancel()
            await agent.close()
            await manager.stop()


def fill(directory: Path) -> None:
    """Fills a stopped manager's store with the details of one service, and a few events of others."""
    database = EventDatabase(directory)
    database.use_key(b"")
    now_ms = time.time_ns() // 1_000_000
    for start in range(1, STORED_EVENTS, 10_000):
        database.add(
            control.ClusterEvent(
                position=position,
                timestamp_unix_ms=now_ms - (STORED_EVENTS - position) * 1000,
                kind=OBJECT_KIND_TASK,
                action="running",
                reason="x" * 150,
                level=control.EVENT_LEVEL_DETAIL if position % 1000 else control.EVENT_LEVEL_FAILURE,
                attributes=dict.fromkeys(("stack", "service"), "flood" if position % 500 else "shop"),
            )
            for position in range(start, start + 10_000)
        )
        database.save(now_ms)
    database.close()


async def read() -> None:
    """Times reads of a full store."""
    requests = {
        "last 50": control.EventsRequest(last=50),
        "last 50 without details": control.EventsRequest(last=50, min_level=control.EVENT_LEVEL_CHANGE),
        "last 50 of a quiet stack": control.EventsRequest(last=50, filters=[{"key": "stack", "values": ["shop"]}]),
        "last 50 of an unknown node": control.EventsRequest(last=50, filters=[{"key": "node", "values": ["none"]}]),
        "the last minute": control.EventsRequest(since_unix_ms=time.time_ns() // 1_000_000 - 60_000),
    }
    with tempfile.TemporaryDirectory() as directory:
        manager = ManagerProcess(Path(directory))
        await manager.start()
        await manager.stop()
        fill(Path(directory) / "state" / "events")
        await manager.start()
        agent = WireAgent(manager.socket)
        try:
            for name, request in requests.items():
                times = []
                for _ in range(5):
                    started = time.perf_counter()
                    count = len([event async for event in agent.control.Events(request) if event.action])
                    times.append(time.perf_counter() - started)
                print(f"{name}: {count} of {STORED_EVENTS} events in {statistics.median(times) * 1000:.1f} ms")
        finally:
            await agent.close()
            await manager.stop()


async def main() -> None:
    """Alternates between managers with and without recording, and prints the medians."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--replicas", type=int, nargs="+", default=[100, 1000])
    parser.add_argument("--rounds", type=int, default=5)
    arguments = parser.parse_args()
    for replicas in arguments.replicas:
        results: dict[str, list[tuple[float, float]]] = {name: [] for name in PROGRAMS}
        for _ in range(arguments.rounds):
            for name, program in PROGRAMS.items():
                results[name].append(await deploy(program, replicas))
        for name, rounds in results.items():
            durations, cpu = zip(*rounds, strict=True)
            print(
                f"{replicas} replicas {name} recording: {statistics.median(durations):.3f} s "
                f"({min(durations):.3f} to {max(durations):.3f}), manager CPU {statistics.median(cpu):.2f} s"
            )
    await read()


if __name__ == "__main__":
    asyncio.run(main())
