"""Measures orch's memory use on a single node: fresh, with 100 sleeping tasks, at its peak, and after the work.

    python tests/bench/memory.py [--tasks 100] [--peer]

Reports PSS from smaps_rollup, which divides shared memory among the processes. Task processes are listed separately.
The work is a build, a deployment and its removal. The peak is the highest of the samples taken meanwhile.
--peer runs the same tasks on Docker Swarm, which imports their image, and counts dockerd, containerd and the shims.
"""

import argparse
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import comparison, dockerd
from bench.playground_setup import SLEEPER, bench_playground, build_image
from orch_agent.helpers.forking import IDLE_TIMEOUT_S
from orch_playground.cleanup import processes_in_cgroups
from orch_playground.processes import all_pids, in_network_namespace
from support.cluster.playground_driver import MODULES, Playground, command_line

SETTLE_S = 10.0
SAMPLE_INTERVAL_S = 0.5
#: The argument of the fork server, and of the helpers that it forks.
FORK_SERVER = "orch_agent.helpers.fork_server"
FRESH, PEAK, SETTLED = "of a fresh node", "at the peak", "settled after work"


def pss_bytes(pid: int) -> int:
    """Returns the proportional set size of a process, or 0 if it has exited."""
    try:
        text = Path(f"/proc/{pid}/smaps_rollup").read_text()
    except FileNotFoundError, ProcessLookupError:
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
        if FORK_SERVER in args:  # Helpers join their owner's cgroup, where they would count as tasks.
            part = "helpers"
        if part is None:
            part = "tasks" if pid in tasks else "others"
            if any(word.endswith("/orchd") for word in args):
                part = "orchd"
        found.setdefault(part, []).append(pss_bytes(pid))
    return found


def pid_namespace_mib(daemon_pid: int) -> float:
    """Returns the PSS of the processes in a daemon's PID namespace, which excludes the containers'."""
    namespace, total = Path(f"/proc/{daemon_pid}/ns/pid").readlink(), 0
    for pid in all_pids():
        with suppress(OSError):
            total += pss_bytes(pid) if Path(f"/proc/{pid}/ns/pid").readlink() == namespace else 0
    return total / 2**20


def orch_mib(parts: dict[str, list[int]]) -> float:
    """Returns the PSS of orch's own processes."""
    return sum(sum(values) for part, values in parts.items() if part != "tasks") / 2**20


def print_parts(playground: Playground, moment: str) -> float:
    """Prints the PSS of each component, and returns orch's total in MiB."""
    parts = by_part(playground)
    print(f"Memory {moment}:")
    for part, values in sorted(parts.items()):
        print(f"  {part:<12} {sum(values) / 2**20:8.1f} MiB in {len(values)} processes")
    print(f"  {'orch total':<12} {orch_mib(parts):8.1f} MiB", flush=True)
    return orch_mib(parts)


@contextmanager
def sampling(measure: Callable[[], float]) -> Iterator[list[float]]:
    """Yields a list that collects measurements while the block runs."""
    samples: list[float] = []
    done = threading.Event()

    def collect() -> None:
        while not done.wait(SAMPLE_INTERVAL_S):
            samples.append(measure())

    with ThreadPoolExecutor(1) as threads:
        collecting = threads.submit(collect)
        try:
            yield samples
        finally:
            done.set()
        collecting.result()


def work_on_orch(playground: Playground, tasks: int) -> dict[str, float]:
    """Does the work, and returns the MiB at each moment."""
    time.sleep(SETTLE_S)
    fresh = print_parts(playground, FRESH)
    with sampling(lambda: orch_mib(by_part(playground))) as samples:
        build_image(playground)
        playground.deploy("memory", SLEEPER.format(replicas=tasks, delay="0s"), limit_s=120)
        time.sleep(SETTLE_S)
        loaded = print_parts(playground, f"with {tasks} tasks")
        playground.orch("stack", "rm", "memory")
    return {FRESH: fresh, f"with {tasks} tasks": loaded, PEAK: max(loaded, *samples)}


def work_on_swarm(peer: dockerd.Docker, tasks: int) -> dict[str, float]:
    """Does the work, and returns the MiB at each moment."""
    time.sleep(SETTLE_S)
    fresh = pid_namespace_mib(peer.pid)
    with sampling(lambda: pid_namespace_mib(peer.pid)) as samples:
        peer.deploy("memory", tasks)
        time.sleep(SETTLE_S)
        loaded = pid_namespace_mib(peer.pid)
        peer.remove("memory")
    return {FRESH: fresh, f"with {tasks} tasks": loaded, PEAK: max(loaded, *samples)}


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tasks", type=int, default=100)
    parser.add_argument("--peer", action="store_true", help="compare with Docker Swarm")
    options = parser.parse_args()
    with ExitStack() as stack:
        playground = stack.enter_context(bench_playground(with_image=False))
        ours = work_on_orch(playground, options.tasks)
        print(f"Memory {PEAK}: {ours[PEAK]:.1f} MiB")
        if options.peer:
            peer = stack.enter_context(dockerd.swarm())
            theirs = work_on_swarm(peer, options.tasks)
        time.sleep(IDLE_TIMEOUT_S + SETTLE_S)  # until the fork server of the helpers has exited
        ours[SETTLED] = print_parts(playground, SETTLED)
        if options.peer:
            theirs[SETTLED] = pid_namespace_mib(peer.pid)
            for moment, mib in ours.items():
                comparison.report(f"Memory {moment}", "Swarm", [mib], [theirs[moment]], "MiB")


if __name__ == "__main__":
    main()
