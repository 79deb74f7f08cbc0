"""Compares orch with Nomad on one node, in turns: deploys, removals, memory, and the replacement of a killed task.

    python tests/bench/versus_nomad.py [--rounds 5] [--replicas 100]

Both run the same busybox shell, and one observer times both: it looks in /proc for the tasks' programs. The time of a
deploy and of a removal includes each tool's own command. docs/internals/benchmarks.md says where their work differs.
`failover.py --peer` compares the loss of a leader.
"""

import argparse
import json
import os
import signal
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import comparison, nomad
from bench.memory import by_part, orch_mib, pid_namespace_mib
from bench.playground_setup import bench_playground, build_image
from orch_playground.processes import all_pids
from support.cluster.playground_driver import Playground

SCRIPT = 'trap "exit 0" TERM; /bin/sleep 987654 & wait'
_SLEEPER = b"/bin/sleep\x00987654\x00"
_LIMIT_S = 240.0
#: Both clean up in the background, which must not count against the other.
_SETTLE_S = 8.0


@dataclass(frozen=True)
class Tool:
    """What the benchmark does with an orchestrator."""

    deploy: Callable[[str, int], object]
    remove: Callable[[str], object]
    memory_mib: Callable[[], float]


def orch_tool(playground: Playground) -> Tool:
    def deploy(name: str, replicas: int) -> None:
        settings = {"replicas": replicas, "restart_policy": {"delay": "0s"}, "resources": {"limits": {"memory": "32m"}}}
        service = {"image": "test:1", "command": ["/bin/sh", "-c", SCRIPT], "deploy": settings}
        playground.orch(
            "deploy", "--detach", "--stack", name, playground.file(json.dumps({"services": {"a": service}}))
        )

    return Tool(
        deploy, lambda name: playground.orch("stack", "rm", "--detach", name), lambda: orch_mib(by_part(playground))
    )


def nomad_tool(agent: nomad.Agent) -> Tool:
    return Tool(
        lambda name, replicas: agent.deploy(name, replicas, SCRIPT), agent.remove, lambda: pid_namespace_mib(agent.pid)
    )


def sleepers() -> set[int]:
    """Returns the process of each task that has come as far as its `sleep`."""
    found = set()
    for pid in all_pids():
        with suppress(OSError):
            if Path(f"/proc/{pid}/cmdline").read_bytes() == _SLEEPER:
                found.add(pid)
    return found


def timed(action: Callable[[], object], is_done: Callable[[set[int]], object], poll_s: float = 0.05) -> float:
    """Returns the seconds from the start of an action until the `sleepers` are as expected."""
    started = time.monotonic()
    action()
    while not is_done(sleepers()):
        if time.monotonic() - started > _LIMIT_S:
            raise TimeoutError("the tasks did not get there in time")
        time.sleep(poll_s)
    return time.monotonic() - started


def one_round(tool: Tool, name: str, replicas: int) -> dict[tuple[str, str], float]:
    """Returns the figures by their work and unit."""
    figures = {}
    deploy_s = timed(lambda: tool.deploy(name, replicas), lambda now: len(now) == replicas)
    figures[f"Deploy {replicas} replicas", "s"] = deploy_s
    time.sleep(_SETTLE_S)
    figures[f"Memory with {replicas} tasks", "MiB"] = tool.memory_mib()
    before = sleepers()
    shell = int(Path(f"/proc/{min(before)}/stat").read_text().split()[3])
    heal_s = timed(lambda: os.kill(shell, signal.SIGKILL), lambda now: now - before, poll_s=0.004)
    figures["Replace a killed task", "s"] = heal_s
    time.sleep(1)
    figures[f"Remove {replicas} replicas", "s"] = timed(lambda: tool.remove(name), lambda now: not now)
    time.sleep(_SETTLE_S)
    return figures


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--replicas", type=int, default=100)
    options = parser.parse_args()
    if reason := nomad.unavailable_reason():
        sys.exit(f"no peer: {reason}")
    results: dict[tuple[str, str], dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    with bench_playground(with_image=False) as playground, nomad.one_node() as agent:
        tools = {"orch": orch_tool(playground), "Nomad": nomad_tool(agent)}
        time.sleep(_SETTLE_S)
        for name, tool in tools.items():
            results["Memory of a fresh node", "MiB"][name].append(tool.memory_mib())
        build_image(playground)
        for number in range(options.rounds):
            for name, tool in tools.items():
                for key, value in one_round(tool, f"bench-{number}", options.replicas).items():
                    results[key][name].append(value)
    for (work, unit), series in results.items():
        for name, values in series.items():
            print(f"{work}: {name:5} p50 {median(values):.3f} {unit}  (min {min(values):.3f}, max {max(values):.3f})")
        comparison.report(work, "Nomad", series["orch"], series["Nomad"], unit)


if __name__ == "__main__":
    main()
