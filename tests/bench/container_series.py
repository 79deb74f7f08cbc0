"""Measures container starts against a C baseline, without spare children, in parallel and in sequence.

    python tests/bench/container_series.py [--rounds 20] [--pause-ms 60] [--at-once 50] [--in-a-row 200]

The baseline (`container_floor.c`) makes only the system calls of a start. It is timed from its `main` to the
container's first instruction, and orch from just before the request. Isolation is as in `container_start.py`. Batches
are timed from the first start to the last exit. "Again" repeats a batch a few seconds later.
"""

import argparse
import contextlib
import json
import random
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import dockerd
from bench.container_start import Bench, _pss_kib, _without_cgroup2
from orch_runtime.daemon import ensure_keeper
from orch_runtime.protocol import ExitEvent
from support.runtime.client import RuntimeClient

CONTROLLERS = ("memory", "cpu", "pids", "freezer", "devices", "blkio")
IDLE = 100
EXITS_LIMIT_S = 60.0
SETTLE_S = 3.0


class Series:
    """Extends a benchmark with the C baseline and a second runtime without spare children.

    Args:
        bench: provides the directories, plans and peers.
    """

    def __init__(self, bench: Bench) -> None:
        self._bench = bench
        bench.client.subscribe()
        self._bare_root = bench.directory / "bare"
        ensure_keeper(str(self._bare_root), "/orch-bench/bare", pool_size=0)
        self._bare = RuntimeClient(f"{self._bare_root}/runtime.sock")
        self._floor = bench.directory / "floor"
        source = Path(__file__).with_name("container_floor.c")
        subprocess.run(["gcc", "-O2", "-o", self._floor, source], check=True)
        self._controllers = [name for name in CONTROLLERS if Path(f"/sys/fs/cgroup/{name}").is_dir()]

    def close(self) -> None:
        """Stops the second runtime."""
        self._bare.shutdown(force=True)

    def floor(self) -> float:
        """Runs the C baseline and returns the milliseconds to the first instruction."""
        self._bench.count += 1
        group = f"orch-bench-floor{self._bench.count}"
        command = [str(self._floor), str(self._bench.rootfs), group, *self._controllers]
        result = subprocess.run(command, capture_output=True, check=True)
        return (int(result.stdout) - int(result.stderr)) / 1000

    def without_pool(self) -> float:
        """Starts a container through the supervisor without spare children."""
        with_pool, self._bench.client = self._bench.client, self._bare
        try:
            return self._bench.orch()
        finally:
            self._bench.client = with_pool

    def orch_batch(self, number: int, *, at_once: bool) -> float:
        """Starts many short-lived containers and returns the seconds until the last one exits."""
        client = self._bench.client
        plans = [self._bench.plan(["/payload"]) for _ in range(number)]
        time.sleep(0.3)
        started = time.monotonic()
        if at_once:
            for seq in [client.send("run", plan=plan) for plan in plans]:
                client.wait(seq)
        else:
            for plan in plans:
                client.run(plan)
        running = {plan["id"] for plan in plans}
        for event in client.events(EXITS_LIMIT_S):
            if isinstance(event, ExitEvent):
                running.discard(event.id)
            if not running:
                break
        if running:
            raise SystemExit(f"{len(running)} of {number} containers did not end")
        elapsed_s = time.monotonic() - started
        for plan in plans:
            client.delete(plan["id"])
        return elapsed_s

    def peer_batch(self, program: str, number: int, *, at_once: bool) -> float:
        """Times the same batch with one peer process per container."""
        self._bench.peer(program)
        bundle = self._bench.directory / f"bundle-{program}"
        config = json.loads((bundle / "config.json").read_text())
        commands = []
        for count in range(number):
            own = self._bench.directory / f"batch-{program}-{number}-{count}"
            own.mkdir(exist_ok=True)
            config["linux"]["cgroupsPath"] = f"/orch-bench/{program}-{count}"
            (own / "config.json").write_text(json.dumps(config))
            root = self._bench.directory / f"state-{program}"
            commands.append([program, "--root", str(root), "run", "--bundle", str(own), f"{own.name}"])
        begin = time.monotonic()
        if at_once:
            started = [subprocess.Popen(command, stdout=subprocess.DEVNULL) for command in commands]
            failed = [process.args for process in started if process.wait() != 0]
        else:
            failed = [
                item for item in commands if subprocess.run(item, stdout=subprocess.DEVNULL, check=False).returncode
            ]
        elapsed_s = time.monotonic() - begin
        if failed:
            raise SystemExit(f"{program}: {len(failed)} of {number} failed")
        return elapsed_s

    def memory(self) -> None:
        """Prints the memory overhead of an idle container in the keeper, supervisor and spare children."""
        client = self._bench.client
        before, _ = self.own_memory()
        plans = [self._bench.plan(["/payload", "sleep"], overlay=True, log=True) for _ in range(IDLE)]
        for plan in plans:
            client.run(plan)
        time.sleep(0.5)
        after, spares = self.own_memory()
        print(f"PSS of keeper, supervisor and {spares} spare children: {before} KiB, ", end="")
        print(f"with {IDLE} idle containers {after} KiB: ", end="")
        print(
            f"{after / IDLE:.0f} KiB per container in total, {(after - before) / IDLE:.1f} KiB per additional container"
        )
        for plan in plans:
            client.delete(plan["id"], force=True)

    def own_memory(self) -> tuple[int, int]:
        """Returns the runtime's PSS in KiB and the number of spare children."""
        version = self._bench.client.version()
        keeper = int(version["keeper_pid"])
        containers = {state.pid for state in self._bench.client.list()}
        children = Path(f"/proc/{keeper}/task/{keeper}/children").read_text().split()
        own = {int(pid) for pid in children} - containers
        return _pss_kib(keeper) + sum(map(_pss_kib, own)), len(own) - 1


def interleaved(variants: dict[str, Callable[[], float]], rounds: int, pause_s: float) -> None:
    """Measures the variants alternately and prints their ratios to the C baseline."""
    figures: dict[str, list[float]] = {name: [] for name in variants}
    for variant in variants.values():
        variant()
    for _ in range(rounds):
        for name in random.sample(list(variants), len(variants)):
            time.sleep(pause_s)
            figures[name].append(variants[name]())
    reference = statistics.median(figures["C program"])
    print(f"{'variant':<20} {'min':>7} {'p50':>7} {'p95':>7}  p50 / C   (ms, n = {rounds})")
    for name, values in figures.items():
        ordered = sorted(values)
        median = statistics.median(values)
        p95 = ordered[min(int(len(ordered) * 0.95), len(ordered) - 1)]
        print(f"{name:<20} {ordered[0]:>7.2f} {median:>7.2f} {p95:>7.2f}  {median / reference:.2f}")


def main() -> int:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else "")
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--pause-ms", type=float, default=60.0)
    parser.add_argument("--at-once", type=int, default=50)
    parser.add_argument("--in-a-row", type=int, default=200)
    arguments = parser.parse_args()
    # Also clean up if the benchmark is terminated.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("ended"))
    _without_cgroup2()
    base = "/dev/shm" if Path("/dev/shm").is_dir() else None
    bench = Bench(Path(tempfile.mkdtemp(prefix="orch-bench-", dir=base)))
    series = Series(bench)
    peers = [program for program in ("crun", "runc") if shutil.which(program)]
    try:
        variants: dict[str, Callable[[], float]] = {
            "C program": series.floor,
            "orch": bench.orch,
            "orch, no spare child": series.without_pool,
        }
        for program in peers:
            variants[program] = lambda program=program: bench.peer(program)  # type: ignore[misc]
        interleaved(variants, arguments.rounds, arguments.pause_ms / 1000)
        series.memory()
        for number, at_once in ((arguments.at_once, True), (arguments.in_a_row, False)):
            columns = [f"orch {series.orch_batch(number, at_once=at_once):.2f} s"]
            columns += [f"{name} {series.peer_batch(name, number, at_once=at_once):.2f} s" for name in peers]
            time.sleep(SETTLE_S)
            columns.append(f"orch again {series.orch_batch(number, at_once=at_once):.2f} s")
            print(f"{number} {'at once' if at_once else 'in a row'}: {', '.join(columns)}")
        if (reason := dockerd.unavailable_reason()) is None:
            with dockerd.swarm() as docker:
                for number, at_once in ((arguments.at_once, True), (arguments.in_a_row, False)):
                    docker.batch(2, at_once=False)
                    elapsed_s = docker.batch(number, at_once=at_once)
                    print(f"{number} {'at once' if at_once else 'in a row'}: dockerd {elapsed_s:.2f} s")
        else:
            print(f"without dockerd: {reason}")
        time.sleep(SETTLE_S)
        total, spares = series.own_memory()
        print(f"after that, for ten minutes: {spares} spare children, {total} KiB in total")
    finally:
        series.close()
        bench.client.shutdown(force=True)
        time.sleep(0.3)
        shutil.rmtree(bench.directory, ignore_errors=True)
        for group in Path("/sys/fs/cgroup").glob("*/orch-bench"):
            with contextlib.suppress(OSError):
                group.rmdir()
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
