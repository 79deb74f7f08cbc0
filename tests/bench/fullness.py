"""Measures what everyday work costs a cluster with 60 stacks, against the same cluster with one stack.

    python tests/bench/fullness.py [--stacks 60] [--workers 1] [--rounds 9] [--seconds 60]

Each stack has its own network, five services and three volumes, and most stacks have a route. The CPU time is that of
orch's processes on all nodes, less what they use while idle. Commands run inside this process, so that Python's startup
does not hide the difference. The kernel's deferred work, such as removing namespaces, is not counted.

An idle second costs more here than it will later, because a node looks at the ports of young tasks more often.
"""

import argparse
import asyncio
import io
import os
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import orch
from bench.idle import parts
from bench.playground_setup import bench_playground
from orch_cli.main import main as orch_main
from orch_kernel.process import stat_fields
from support.cluster.playground_driver import Playground, command_line, wait_for

SERVICES, VOLUMES = 5, 3
PARTS = ("command", "manager", "orchd", "network", "supervisor", "others")
#: How long the nodes get to finish what they defer, such as flushing connections and refilling their pools.
SETTLE_S = 0.5


@dataclass(frozen=True)
class Cost:
    """What one piece of work has cost: its duration, and the CPU time of each of `PARTS`."""

    wall_ms: float
    cpu_ms: dict[str, float]
    #: For how long the CPU time was counted.
    measured_s: float = 0

    @property
    def total_ms(self) -> float:
        """The CPU time of all parts."""
        return sum(self.cpu_ms.values())


def stack_file(playground: Playground, name: str, *, has_route: bool = True, version: int = 0) -> str:
    """Writes a stack's file and returns its path. Another `version` changes only the first service."""
    text = f"name: {name}\nvolumes: {{{', '.join(f'v{index}: {{}}' for index in range(VOLUMES))}}}\nservices:\n"
    settings = ", ".join(f"SETTING_{index}: value-of-some-length-{index}" for index in range(12))
    for index in range(SERVICES):
        text += f"  a{index}:\n    image: test:1\n    command: [httpd, -f, -p, '80']\n    stop_signal: KILL\n"
        text += f"    environment: {{VERSION: '{0 if index else version}', {settings}}}\n"
        text += "    deploy: {update_config: {monitor: 0s}}\n"
        if index >= SERVICES - VOLUMES:
            text += f"    volumes: ['v{SERVICES - 1 - index}:/data']\n"
        if index == 1 and has_route:
            text += f"    x-orch: {{routes: [{{host: {name}.test, port: 80}}]}}\n"
    return playground.file(text)


async def fill(playground: Playground, numbers: range) -> None:
    """Deploys a stack for each number, and waits for the tasks of these and all lower numbers."""
    async with orch.connect() as cluster:
        for number in numbers:
            await cluster.stacks.deploy(stack_file(playground, f"s{number}", has_route=number % 6 != 5))
    wait_for(lambda: len(playground.running()) == numbers.stop * SERVICES, "the stacks' tasks", 600, pause_s=1)


def run(*words: str) -> None:
    """Runs a command of `orch`, which must succeed."""
    with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
        status = orch_main(words)
    assert status == 0 or (words[0] == "status" and status == 1), output.getvalue()


def processes(playground: Playground) -> dict[int, str]:
    """Returns which of `PARTS` each process of the nodes belongs to. "others" are mainly helpers and HAProxy."""
    found = {pid: part for node in playground.nodes for pid, part in parts(playground, node.number).items()}
    # A pre-forked child will become a container, and take its CPU time along.
    return {
        pid: part if part in PARTS else "others" for pid, part in found.items() if "orch-fork" not in command_line(pid)
    }


def cpu_ms(found: dict[int, str]) -> dict[str, float]:
    """Returns the CPU time that each part has used so far."""
    spent = dict.fromkeys(PARTS, 0.0)
    for pid, part in found.items():
        with suppress(OSError):
            clock = ~pid << 3 | 2  # What clock_getcpuclockid(3) returns, which Python lacks.
            spent[part] += time.clock_gettime_ns(clock) / 1e6
            if part in ("orchd", "others"):  # Their children that have exited were helpers.
                spent["others"] += sum(map(int, stat_fields(pid)[13:15])) * 1000 / os.sysconf("SC_CLK_TCK")
    return spent | {"command": time.process_time() * 1000}


def cost(found: dict[int, str], work: Callable[[], object], *, times: int = 1, settle_s: float = 0) -> Cost:
    """Does some work several times in a row, and returns the average cost to the processes in `found`."""
    before, started_s = cpu_ms(found), time.monotonic()
    for _ in range(times):
        work()
    wall_s = time.monotonic() - started_s
    time.sleep(settle_s)
    after = cpu_ms(found)
    cpu = {part: (after[part] - before[part]) / times for part in PARTS}
    return Cost(wall_s * 1000 / times, cpu, (time.monotonic() - started_s) / times)


def without_idling(busy: Cost, idle: Cost) -> Cost:
    """Returns a cost minus the CPU time that idle nodes would have used in the same time."""
    share = busy.measured_s / idle.measured_s
    return replace(busy, cpu_ms={part: busy.cpu_ms[part] - idle.cpu_ms[part] * share for part in PARTS})


def typical(costs: list[Cost]) -> Cost:
    """Returns the median of each figure, which leaves out the rounds that met the nodes' periodic work."""
    return Cost(median(each.wall_ms for each in costs), {p: median(each.cpu_ms[p] for each in costs) for p in PARTS})


def kernel_routes(playground: Playground) -> int:
    """Returns the number of IPv4 routes in the main tables of all routers."""
    count = 0
    for node in playground.nodes:
        root = f"/proc/{playground.process('network', node.number).pid}/root"
        for router in Path(f"{root}{node.run_dir}").glob("**/netns/net-*"):
            count += subprocess.check_output(["nsenter", f"--net={router}", "ip", "route"]).count(b"\n")
    return count


def measure(playground: Playground, label: str, options: argparse.Namespace) -> dict[str, Cost]:
    """Returns the cost of each kind of work. `label` makes the names of the added stacks unique."""
    rounds = []
    for turn in range(options.rounds + 1):
        name = f"{label}{turn}"
        first, second = (stack_file(playground, name, version=version) for version in (0, 1))
        found = processes(playground)
        idle = cost(found, partial(time.sleep, 1))
        busy = {
            "status STACK": cost(found, partial(run, "status", "s0"), times=10),
            "add a stack": cost(found, partial(run, "deploy", first), settle_s=SETTLE_S),
            "update a service": cost(found, partial(run, "deploy", second), settle_s=SETTLE_S),
        }
        rounds.append({work: without_idling(each, idle) for work, each in busy.items()})
        run("stack", "rm", name)
        time.sleep(SETTLE_S)
    # The first round has only warmed up the caches.
    costs = {work: typical([each[work] for each in rounds[1:]]) for work in rounds[0]}
    if options.seconds:
        costs["an idle second"] = cost(processes(playground), partial(time.sleep, 1), times=options.seconds)
    return costs


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--stacks", type=int, default=60)
    parser.add_argument("--workers", type=int, default=1)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--seconds", type=int, default=60, help="how long to idle; some work recurs only each minute")
    options = parser.parse_args()
    with bench_playground(options.workers) as playground:
        os.environ["ORCH_HOST"] = f"unix://{playground.node.manager_socket}"
        asyncio.run(fill(playground, range(1)))
        few_routes, few = kernel_routes(playground), measure(playground, "few", options)
        asyncio.run(fill(playground, range(1, options.stacks)))
        many_routes, many = kernel_routes(playground), measure(playground, "many", options)
    print(f"{'ms':<18}{'stacks':>7}{'wall':>9}{'CPU':>9}", *(f"{part:>10}" for part in PARTS))
    for work, base in few.items():
        for stacks, each in ((1, base), (options.stacks, many[work])):
            figures = (f"{each.cpu_ms[part]:10.1f}" for part in PARTS)
            print(f"{work:<18}{stacks:7}{each.wall_ms:9.1f}{each.total_ms:9.1f}", *figures)
        print(f"{'':<18}{'ratio':>7}{many[work].wall_ms / base.wall_ms:9.2f}{many[work].total_ms / base.total_ms:9.2f}")
    print(f"kernel routes in all routers: {few_routes} with 1 stack, {many_routes} with {options.stacks}")


if __name__ == "__main__":
    main()
