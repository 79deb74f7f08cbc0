"""Measures the CPU time of one health check: a command, HTTP and TCP.

    python tests/bench/health_checks.py [--tasks 10] [--interval 1.0] [--seconds 20]

It counts all of orch's processes and the commands that they start, but not the server that answers. The same tasks
without a check give the baseline. Checks are counted as the connections opened in the tasks.
"""

import argparse
import os
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.idle import parts, sample
from bench.playground_setup import bench_playground
from orch_playground.cleanup import processes_in_cgroups
from support.cluster.playground_driver import Playground, command_line

STACK = """\
services:
  web:
    image: test:1
    command: [httpd, -f, -p, "8080", -h, /etc]
    stop_grace_period: 0s
    deploy: {{replicas: {tasks}, update_config: {{parallelism: 0}}}}
    healthcheck: {{interval: {interval}s, {test}}}
    x-orch: {{{check}}}
"""
CASES = {
    "none": ("disable: true", ""),
    "command": ("test: [CMD, wget, -q, -O, /dev/null, 'http://127.0.0.1:8080/hostname']", ""),
    "HTTP": ("", "healthcheck: {http: 8080/hostname}"),
    "TCP": ("", "healthcheck: {tcp: 8080}"),
}


def counters(processes: dict[int, str], servers: list[int]) -> tuple[float, int]:
    """Returns the CPU seconds of the processes and of the children that they have reaped, and the number of checks."""
    stats = (Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in processes)
    children_s = sum(int(fields[13]) + int(fields[14]) for fields in stats) / os.sysconf("SC_CLK_TCK")
    checks = 0
    for pid in servers:
        rows = [line.split() for line in Path(f"/proc/{pid}/net/snmp").read_text().splitlines() if line[:4] == "Tcp:"]
        checks += int(rows[1][rows[0].index("ActiveOpens")])
    return sample(processes)[1].total() / 1e9 + children_s, checks


def measure(playground: Playground, seconds: float) -> tuple[float, int]:
    """Returns how much `counters` grow."""
    time.sleep(3)
    pids = {each.pid for each in processes_in_cgroups(playground.layout.cgroup_root)}
    servers = [*filter(is_server, pids)]
    processes = {pid: part for pid, part in parts(playground, 1).items() if part != "others"}
    before = counters(processes, servers)
    time.sleep(seconds)
    after = counters(processes, servers)
    return after[0] - before[0], after[1] - before[1]


def is_server(pid: int) -> bool:
    """Returns whether a process is the first of its task."""
    try:
        return "httpd" in command_line(pid) and "\t1\nNSpgid" in Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return False


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=10)
    parser.add_argument("--interval", type=float, default=1, help="seconds between the checks of a task")
    parser.add_argument("--seconds", type=float, default=20, help="length of each measurement")
    options = parser.parse_args()
    results = {}
    with bench_playground() as playground:
        for name, (test, check) in CASES.items():
            playground.deploy("checks", STACK.format(test=test, check=check, **vars(options)), limit_s=120)
            results[name] = measure(playground, options.seconds)
    idle_s, _ = results.pop("none")
    each_ms = {name: (cpu_s - idle_s) / checks * 1000 for name, (cpu_s, checks) in results.items()}
    print(f"without checks: {idle_s / options.seconds:.2%} of a core")
    for name, cost_ms in each_ms.items():
        print(f"{name:<8} {cost_ms:6.2f} ms {cost_ms / each_ms['command']:6.1%} of a command, n={results[name][1]}")


if __name__ == "__main__":
    main()
