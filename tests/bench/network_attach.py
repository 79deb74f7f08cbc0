"""Measures attaching, detaching and changing a backend in the network process. Needs root.

Runs in a private network namespace. Requests go through the control socket one at a time and are timed at the client. A
60 ms pause lets the namespace pool refill and the CPU go idle.
"""

import argparse
import statistics
import sys
import time
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from orch_network.protocol import Task
from support.network.client import NetworkClient
from support.network.lab import Lab
from support.network.netlab import FRONT, service, task, tool, until


def main() -> None:
    """Runs all measurements and prints a table."""
    parser = argparse.ArgumentParser(description="Time the network process.")
    parser.add_argument("--tasks", type=int, default=100)
    count = parser.parse_args().tasks
    lab = Lab()
    try:
        lab.start()
        with lab.connect() as net:
            net.network_set(FRONT)
            _attach(net, lab, count)
            _balance(net)
            assert lab.netd is not None
            print(f"netd RSS {_rss_kib(lab.netd.pid)} KiB")
            net.shutdown(remove=True)
            lab.netd.wait()
    finally:
        lab.close()


def _attach(net: NetworkClient, lab: Lab, count: int) -> None:
    tasks = [task(f"t{number}", f"10.0.1.{number + 10}") for number in range(count)]
    _report("nothing, after a rest", [_timed(lambda: net.detach("nobody"), pause_s=0.06) for _ in range(40)])
    _report("attach, after a rest", [_timed(lambda task=task: net.attach(task), pause_s=0.06) for task in tasks[:20]])
    _report("attach, after a request", [_timed_after_request(net, task) for task in tasks[20:40]])
    _report("attach, in a row", [_timed(lambda task=task: net.attach(task)) for task in tasks[40:]])
    started = time.perf_counter()
    _report("detach, in a row", [_timed(lambda task=task: net.detach(task.task_id)) for task in tasks])
    print(f"{count} detaches in total: {1e3 * (time.perf_counter() - started):.1f} ms")
    started = time.perf_counter()
    # Links without an alias are spares.
    until(lambda: " alias " not in tool(lab.router_path(FRONT.id), "ip", "-o", "link"))
    print(f"… and their links gone {1e3 * (time.perf_counter() - started):.0f} ms later")


def _balance(net: NetworkClient) -> None:
    members = [(f"w{number}", f"10.0.1.{number + 10}") for number in range(11)]
    states = [service("web", "10.0.1.2", *members[:10]), service("web", "10.0.1.2", *members[1:])]
    net.service_patch(FRONT.id, states[1])
    _report(
        "swap one of ten backends", [_timed(lambda n=n: net.service_patch(FRONT.id, states[n % 2])) for n in range(100)]
    )
    net.services_set(FRONT.id, [service(f"s{n}", f"10.0.1.{n + 100}", *members[:10]) for n in range(100)] + [states[1]])
    _report(
        "the same, 100 services", [_timed(lambda n=n: net.service_patch(FRONT.id, states[n % 2])) for n in range(100)]
    )


def _timed(action: Callable[[], object], pause_s: float = 0.0) -> float:
    if pause_s:
        time.sleep(pause_s)
    started = time.perf_counter()
    action()
    return 1e3 * (time.perf_counter() - started)


def _timed_after_request(net: NetworkClient, task: Task) -> float:
    """Times an action with a full pool, right after another request."""
    time.sleep(0.06)
    net.detach("nobody")
    return _timed(lambda: net.attach(task))


def _report(label: str, milliseconds: list[float]) -> None:
    ordered = sorted(milliseconds)
    p95 = ordered[int(0.95 * (len(ordered) - 1))]
    print(
        f"{label:28} n={len(ordered):4}  min {ordered[0]:.2f}  p50 {statistics.median(ordered):.2f}  p95 {p95:.2f} ms"
    )


def _rss_kib(pid: int) -> int:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1])
    return 0


if __name__ == "__main__":
    main()
