"""Measures what everyday work costs a cluster with 60 stacks, against the same cluster with one stack.

    python tests/bench/fullness.py [--stacks 60] [--workers 1] [--rounds 9] [--seconds 60]

Each stack has its own network, five services and three volumes, and most stacks have a route. The CPU time is that of
orch's processes on all nodes. Commands run inside this process, so that Python's startup does not hide the difference.
The kernel's deferred work, such as removing namespaces, is not counted.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass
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


def cpu_ms(playground: Playground) -> Counter[str]:
    """Returns the CPU time that each part of the nodes has used so far. "others" are mainly helpers and HAProxy."""
    spent: Counter[str] = Counter()
    for node in playground.nodes:
        for pid, part in parts(playground, node.number).items():
            if "orch-fork" in command_line(pid):
                continue  # It will become a container, and take its CPU time along.
            with suppress(OSError):
                clock = ~pid << 3 | 2  # What clock_getcpuclockid(3) returns, which Python lacks.
                spent[part if part in PARTS else "others"] += time.clock_gettime_ns(clock)
                if part in ("orchd", "others"):  # Their children that have exited were helpers.
                    spent["others"] += sum(map(int, stat_fields(pid)[13:15])) * 10**9 // os.sysconf("SC_CLK_TCK")
    return Counter({part: ns / 1e6 for part, ns in spent.items()})


def cost(playground: Playground, work: Callable[[], object], *, times: int = 1, settle_s: float = 0) -> Cost:
    """Does some work several times in a row, and returns the average cost."""
    before = cpu_ms(playground)
    started_s, own_s = time.monotonic(), time.process_time()
    for _ in range(times):
        work()
    wall_s, own_s = time.monotonic() - started_s, time.process_time() - own_s
    time.sleep(settle_s)
    after = cpu_ms(playground)
    spent = {part: after[part] - before[part] for part in PARTS} | {"command": own_s * 1000}
    return Cost(wall_s * 1000 / times, {part: each / times for part, each in spent.items()})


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
    added, updated, asked = [], [], []
    for turn in range(options.rounds + 1):
        name = f"{label}{turn}"
        first, second = (stack_file(playground, name, version=version) for version in (0, 1))
        added.append(cost(playground, lambda: run("deploy", first), settle_s=SETTLE_S))  # noqa: B023
        updated.append(cost(playground, lambda: run("deploy", second), settle_s=SETTLE_S))  # noqa: B023
        run("stack", "rm", name)
        time.sleep(SETTLE_S)
        asked.append(cost(playground, lambda: run("status", "s0"), times=5))
    # The first round has only warmed up the caches.
    costs = {"add a stack": typical(added[1:]), "update a service": typical(updated[1:])}
    costs["status STACK"] = typical(asked[1:])
    if options.seconds:
        costs["an idle second"] = cost(playground, lambda: time.sleep(1), times=options.seconds)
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
