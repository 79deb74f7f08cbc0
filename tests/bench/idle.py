"""Measures what an idle cluster costs: wake-ups and CPU of each process, with no tasks and with ten idle ones.

    python tests/bench/idle.py [--managers 3] [--datastore etcd] [--seconds 60] [--threads]

A wake-up is a voluntary context switch of any thread. The gateway has been started, and metrics are served but
not scraped. The last case follows the tasks' logs with `orch logs -f`.
"""

import argparse
import os
import socket
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.playground_setup import DATASTORES, SLEEPER, build_image
from orch_playground.cleanup import processes_in_cgroups
from orch_playground.processes import in_network_namespace
from support.cluster.playground_driver import MODULES, ORCH, Playground, command_line, unique_subnet

TASKS = 10
#: Identifies a thread: its process, its name and its ID.
Thread = tuple[str, str, int]


def parts(playground: Playground, node: int) -> dict[int, str]:
    """Returns the name of each of orch's processes on a node, by PID."""
    tasks = {identity.pid for identity in processes_in_cgroups(playground.layout.cgroup_root)}
    found = {}
    for identity in in_network_namespace(playground.node_layout(node).namespace_path):
        args = command_line(identity.pid)
        part = next((name for name, module in MODULES.items() if module in args), "")
        if "orch-fork" in args or "orch-pipes" in args:
            part = "supervisor"
        if part or identity.pid not in tasks:
            found[identity.pid] = part or ("orchd" if any(word.endswith("/orchd") for word in args) else "others")
    return found


def sample(processes: dict[int, str]) -> tuple[Counter[Thread], Counter[Thread]]:
    """Returns each thread's wake-ups and CPU nanoseconds so far."""
    wakeups, cpu_ns = Counter[Thread](), Counter[Thread]()
    for pid, part in processes.items():
        for path in Path(f"/proc/{pid}/task").glob("*"):
            with suppress(FileNotFoundError, ProcessLookupError):
                status = dict(line.split(":\t", 1) for line in (path / "status").read_text().splitlines())
                thread = part, "main" if int(path.name) == pid else status["Name"], int(path.name)
                cpu_ns[thread] = int((path / "schedstat").read_text().split()[0])
                wakeups[thread] = int(status["voluntary_ctxt_switches"])
    return wakeups, cpu_ns


def measure(playground: Playground, title: str, options: argparse.Namespace) -> None:
    """Prints a table for each node."""
    time.sleep(options.settle)
    nodes = {number: parts(playground, number) for number in range(1, options.managers + 1)}
    before = {number: sample(processes) for number, processes in nodes.items()}
    time.sleep(options.seconds)
    for number, processes in nodes.items():
        wakeups, cpu_ns = (new - old for new, old in zip(sample(processes), before[number], strict=True))
        rows = {part: [each for each in cpu_ns if each[0] == part] for part in sorted(set(processes.values()))}
        if options.threads:
            rows = {f"{each[0]} {each[1]} {each[2]}": [each] for threads in rows.values() for each in threads}
        print(f"{title}, node {number}{' (leader)' if number == playground.leader() else ''}:")
        for name, threads in (rows | {"total": list(cpu_ns)}).items():
            rate = sum(wakeups[each] for each in threads) / options.seconds
            share = sum(cpu_ns[each] for each in threads) / 1e9 / options.seconds
            print(f"  {name:<32} {rate:6.1f} wake-ups/s {share * 100:7.3f} % of a core", flush=True)


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--managers", type=int, default=1)
    parser.add_argument("--datastore", choices=DATASTORES, default=DATASTORES[0])
    parser.add_argument("--seconds", type=float, default=60, help="length of each measurement")
    parser.add_argument("--settle", type=float, default=20, help="seconds to wait before it")
    parser.add_argument("--threads", action="store_true", help="list each thread")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as directory:
        name = f"bench-idle-{os.getpid()}"
        playground = Playground(
            name, unique_subnet(2), Path(directory), managers=options.managers, datastore=options.datastore
        )
        try:
            playground.up()
            with socket.socket(socket.AF_UNIX) as client:  # starts the gateway
                client.connect(str(playground.node.docker_socket))
                client.sendall(b"GET /services HTTP/1.0\r\n\r\n")
                client.recv(1)
            measure(playground, "no tasks", options)
            build_image(playground)
            playground.deploy("idle", SLEEPER.format(replicas=TASKS, delay="0s"), limit_s=120)
            measure(playground, f"{TASKS} idle tasks", options)
            env = os.environ | {"ORCH_HOST": f"unix://{playground.node.manager_socket}"}
            with subprocess.Popen([ORCH, "logs", "--follow", "idle_sleeper"], env=env) as follower:
                try:
                    measure(playground, "their logs followed", options)
                    assert follower.poll() is None, "orch logs ended"
                finally:
                    follower.terminate()
        finally:
            playground.down()


if __name__ == "__main__":
    main()
