"""Measures orch's memory use on a single node with 100 sleeping tasks.

    python tests/bench/memory.py [--tasks 100] [--peer]

Reports PSS from smaps_rollup, which divides shared memory among the processes. Task processes are listed separately.
--peer then runs the same tasks on Docker Swarm, and counts dockerd, containerd and the shims.
"""

from __future__ import annotations

import argparse
import sys
import time
from contextlib import suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import comparison, dockerd
from bench.playground_setup import SLEEPER, bench_playground
from cluster.playground_driver import MODULES, Playground, command_line
from orch_playground.cleanup import processes_in_cgroups
from orch_playground.processes import all_pids, in_network_namespace

SETTLE_S = 10.0


def pss_bytes(pid: int) -> int:
    """Returns the proportional set size of a process, or 0 if it has exited."""
    try:
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except (FileNotFoundError, ProcessLookupError):
        return 0
    return sum(int(line.split()[1]) * 1024 for line in text.splitlines() if line.startswith("Pss:"))


def by_part(playground: Playground) -> dict[str, list[int]]:
    """Returns the PSS of every process in bytes, grouped by component."""
    tasks = {identity.pid for identity in processes_in_cgroups(playground.layout.cgroup_root)}
    known = {identity.pid for identity in in_network_namespace(playground.node.namespace_path)}
    found: dict[str, list[int]] = {}
    for pid in tasks | known:
        args = command_line(pid)
        part = next((name for name, module in MODULES.items() if module in args), None)
        if "orch-fork" in args or "orch-pipes" in args:
            part = "supervisor"
        if part is None:
            part = "orchd" if any(word.endswith("/orchd") for word in args) else "tasks" if pid in tasks else "others"
        found.setdefault(part, []).append(pss_bytes(pid))
    return found


def swarm_mib(peer: dockerd.Docker) -> float:
    """Returns the PSS of the processes in the daemon's PID namespace, which excludes the containers'."""
    namespace, total = Path(f"/proc/{peer.pid}/ns/pid").readlink(), 0
    for pid in all_pids():
        with suppress(OSError):
            total += pss_bytes(pid) if Path(f"/proc/{pid}/ns/pid").readlink() == namespace else 0
    return total / 2**20


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=100)
    parser.add_argument("--peer", action="store_true", help="compare with Docker Swarm")
    options = parser.parse_args()
    totals_mib = {}
    with bench_playground() as playground:
        for count in (0, options.tasks):
            if count:
                playground.deploy("memory", SLEEPER.format(replicas=count, delay="0s"), limit_s=120)
            time.sleep(SETTLE_S)
            print(f"with {count} tasks:")
            total = 0
            for part, values in sorted(by_part(playground).items()):
                print(f"  {part:<12} {sum(values) / 2**20:8.1f} MiB in {len(values)} processes")
                total += 0 if part == "tasks" else sum(values)
            print(f"  {'orch total':<12} {total / 2**20:8.1f} MiB")
            totals_mib[count] = total / 2**20
    if options.peer:
        with dockerd.swarm() as peer:
            for count, ours in totals_mib.items():
                if count:
                    peer.deploy("memory", count)
                time.sleep(SETTLE_S)
                comparison.report(f"Memory with {count or 'no'} tasks", "Swarm", [ours], [swarm_mib(peer)], "MiB")


if __name__ == "__main__":
    main()
