"""Measures orch's memory use on a single node with 100 sleeping tasks.

    python tests/bench/memory.py [--tasks 100]

Reports PSS from smaps_rollup, which divides shared memory among the processes. Task processes are listed separately.
"""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.playground_setup import SLEEPER, bench_playground
from cluster.playground_driver import MODULES, Playground, command_line
from orch_playground.cleanup import processes_in_cgroups
from orch_playground.processes import in_network_namespace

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
        if part is None:
            part = "orchd" if any(word.endswith("/orchd") for word in args) else "tasks" if pid in tasks else "others"
        found.setdefault(part, []).append(pss_bytes(pid))
    return found


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=100)
    options = parser.parse_args()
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


if __name__ == "__main__":
    main()
