"""What a standby costs: an increment against `btrfs send | ssh | btrfs receive`, the freeze, and the commit rate.

PostgreSQL from the host runs in a task. Each round has 1,000 transactions of pgbench, whose changes both ways then send
between the same two pools. Both times run from before the snapshot until the copy is on disk, and orch's until it is
on record. The freeze is the longest gap that a process in the task sees between two sleeps of a millisecond.
"""

import argparse
import re
import shutil
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

import grpc

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import comparison
from bench.playground_setup import summary
from bench.volume_transfer import shell, ssh_server
from orch_agent.volumes.btrfs import subvolumes
from orch_proto import control_pb2, control_pb2_grpc, types_pb2
from support.cluster.playground_driver import Playground, wait_for
from support.cluster.standbys import snapshots_on, standby_of, standby_playground

SOURCE, TARGET = 2, 3
#: The size of pgbench's tables for each unit of its scale.
SCALE_MIB = 15
LIMIT_S = 1800
SERVICE = """
  {name}:
    image: test:1
    init: true
    user: "65534"
    environment: {{PATH: "{programs}:/usr/bin:/bin", PGHOST: /tmp, PGDATABASE: postgres, PGDATA: /data/pg}}
    volumes: ["{name}:/data", "/usr:/usr:ro", "/lib:/lib:ro", "/lib64:/lib64:ro", "/etc/passwd:/etc/passwd:ro"]
    tmpfs: [/tmp]
    deploy: {{placement: {{constraints: [node.role == worker]}}}}
"""
TICKER = """import time
gaps = open("/tmp/gaps", "w", buffering=1)
while True:
    start = time.time(); time.sleep(0.001); gap = time.time() - start
    if gap > 0.005: print(start, gap, file=gaps)
"""
#: The start and the length of something, in Unix seconds.
Span = tuple[float, float]


def deploy(playground: Playground, policy: str) -> None:
    """Deploys one database on a plain volume, and one on a volume with this policy."""
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    services = (SERVICE.format(name=name, programs=programs) for name in ("plain", "pool"))
    playground.deploy("bench", f"services:{''.join(services)}volumes:\n  plain:\n  pool: {{x-orch: {{{policy}}}}}\n")


def run_in(playground: Playground, name: str, script: str) -> str:
    return playground.orch("exec", f"bench_{name}", "sh", "-ec", script, limit_s=LIMIT_S).stdout


def start_database(playground: Playground, name: str, mib: int) -> None:
    shutil.chown(playground.node_layout(SOURCE).state_dir / f"volumes/bench_{name}/_data", 65534)
    start = "pg_ctl start -l /tmp/log -o '-k /tmp -h \"\"'"
    fill = f"pgbench -iq -s {max(mib // SCALE_MIB, 1)}; psql -c checkpoint"
    run_in(playground, name, f"initdb -kN; {start}; {fill}")


def commit_rates(playground: Playground, rounds: int, seconds: int) -> None:
    for clients in (1, 8):
        rates: dict[str, list[float]] = {"plain": [], "pool": []}
        for _ in range(rounds):
            for name, series in rates.items():
                output = run_in(playground, name, f"psql -c checkpoint; pgbench -n -c {clients} -T {seconds}")
                series.append(float(re.findall(r"tps = ([\d.]+)", output)[0]))
        plain, pool = median(rates["plain"]), median(rates["pool"])
        print(
            f"commits a second, {clients} clients: ext4 {plain:.0f}, "
            f"loopback image {pool:.0f}, share {pool / plain:.0%}"
        )


@contextmanager
def probing(playground: Playground) -> Iterator[list[Span]]:
    """Yields the growing list of linearizable reads from the leader, 20 ms apart."""
    reads: list[Span] = []
    over = threading.Event()

    def probe() -> None:
        with grpc.insecure_channel(f"unix:{playground.node.manager_socket}") as channel:
            stub = control_pb2_grpc.ControlStub(channel)
            while not over.wait(0.02):
                start_s = time.time()
                stub.List(control_pb2.ListRequest(kind=types_pb2.OBJECT_KIND_CLUSTER), timeout=30)
                reads.append((start_s, time.time() - start_s))

    thread = threading.Thread(target=probe)
    thread.start()
    try:
        yield reads
    finally:
        over.set()
        thread.join()


def next_copy(playground: Playground, after_s: float) -> Span:
    """Waits for the first copy that starts after a time. Only the last part of that wait asks the leader."""

    def arrived_ms() -> int:
        times_ms = (int(each.name.partition("-")[0]) for each in snapshots_on(playground, TARGET, "bench_pool"))
        return max((each for each in times_ms if each > after_s * 1000), default=0)

    deadline_s = time.time() + LIMIT_S
    while not arrived_ms():
        assert time.time() < deadline_s, "no snapshot has arrived"
        time.sleep(0.005)
    taken_ms = arrived_ms()
    wait_for(lambda: standby_of(playground, "bench_pool")[1] >= taken_ms, "the record")
    return taken_ms / 1000, time.time() - taken_ms / 1000


def by_hand(playground: Playground, ssh: str, number: int) -> Span:
    """Sends the changes since the last call, in a chain of its own."""
    source, target = (playground.node_layout(node).state_dir / "volumes/.pool/staging" for node in (SOURCE, TARGET))
    data = source.parents[1] / "bench_pool/_data"
    parent = f"-p {source}/{number - 1}" if number else ""
    start_s = time.time()
    duration_s = shell(
        f"sync -f {data}/ && btrfs -q subvolume snapshot -r {data}/ {source}/{number} && "
        f"btrfs -q send {parent} {source}/{number} | {ssh} 'btrfs -q receive {target} && sync -f {target}'"
    )
    if number:
        shell(f"btrfs -q subvolume delete {source}/{number - 1} {target}/{number - 1}")
    return start_s, duration_s


def during(spans: list[Span], windows: list[Span]) -> list[float]:
    return [length for start, length in spans if any(0 <= start - begin <= width for begin, width in windows)]


def age(playground: Playground, snapshots: int) -> None:
    """Takes and deletes snapshots as a standby would, with a few transactions between them."""
    staging = playground.node_layout(SOURCE).state_dir / "volumes/.pool/staging"
    playground.orch(
        "exec", "--detach", "bench_pool", "sh", "-c", f"echo $$ >/tmp/pid; exec pgbench -nR 200 -T {LIMIT_S}"
    )
    for number in range(snapshots):
        subvolumes.snapshot(staging.parents[1] / "bench_pool/_data", staging / f"aged{number}", read_only=True)
        subvolumes.remove(staging / f"aged{number - 1}")
        time.sleep(0.05)
    subvolumes.remove(staging / f"aged{snapshots - 1}")
    run_in(playground, "pool", "kill $(cat /tmp/pid)")


def move_downtime_s(playground: Playground) -> float:
    """Moves the database under load. Returns the time from the last sign of its old task to the start of the new."""
    playground.orch("exec", "--detach", "bench_pool", "pgbench", "-n", "-R", "200", "-T", str(LIMIT_S))
    ticks = "while date +%s.%N >>/data/ticks; do sleep 0.01; done"
    playground.orch("exec", "--detach", "bench_pool", "sh", "-c", ticks)
    playground.orch("volume", "move", "bench_pool", f"node-{TARGET}", limit_s=LIMIT_S)
    (task,) = playground.wait_running("bench_pool", 1)
    stopped_s = float(run_in(playground, "pool", "tail -n 1 /data/ticks"))
    return float(task.status.container.started_at_unix_ms) / 1000 - stopped_s


def main() -> None:
    """Prints the figures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--mib", type=int, default=1024, help="size of the database")
    parser.add_argument("--seconds", type=int, default=10, help="of each measurement of the commit rate")
    parser.add_argument("--period", type=int, default=30, help="seconds; a round has to fit into it")
    parser.add_argument("--age", type=int, default=0, help="snapshots to take and delete first")
    options = parser.parse_args()
    busybox = shutil.which("busybox")
    assert busybox is not None, "install busybox-static"
    assert Path("/usr/lib/postgresql").exists(), "install postgresql"
    with tempfile.TemporaryDirectory() as folder, standby_playground(Path(folder), busybox) as playground:
        playground.orch("node", "update", "--availability", "pause", "node-3")
        deploy(playground, "snapshots: btrfs")
        playground.orch("node", "update", "--availability", "active", "node-3")
        for name in ("plain", "pool"):
            start_database(playground, name, options.mib)
        if options.age:
            age(playground, options.age)
        commit_rates(playground, min(options.rounds, 3), options.seconds)
        playground.orch("exec", "--detach", "bench_pool", "python3", "-c", TICKER)
        with probing(playground) as reads:
            start_s = time.time()
            time.sleep(3)
            deploy(playground, f"standby: {options.period}s")
            windows = {"idle": [(start_s, 3.0)], "first copy": [next_copy(playground, start_s)]}
            ours: list[Span] = []
            theirs: list[Span] = []
            windows |= {"increments": ours, "increments by hand": theirs}
            with ssh_server(playground.folder) as ssh:
                by_hand(playground, ssh, 0)
                next_copy(playground, time.time())
                for number in range(1, options.rounds + 1):
                    start_s = time.time()
                    run_in(playground, "pool", "pgbench -n -c 4 -t 250; psql -c checkpoint; sync -f /data")
                    ready_s = time.time()
                    ours.append(next_copy(playground, start_s))
                    assert ours[-1][0] > ready_s, "the transactions took too long: raise --period"
                    theirs.append(by_hand(playground, ssh, number))
        lines = run_in(playground, "pool", "cat /tmp/gaps").splitlines()
        gaps = [(float(start), float(length)) for start, length in map(str.split, lines)]
        ours_s, theirs_s = ([length for _, length in series] for series in (ours, theirs))
        print(f"first copy of {options.mib} MiB: {windows['first copy'][0][1]:.1f} s")
        print(f"increment {summary(ours_s)}; by hand {summary(theirs_s)}")
        print(f"ratio {median(ours_s) / median(theirs_s):.2f}")
        print(f"freeze {summary([max(during(gaps, [window]), default=0) for window in ours])}")
        for name, periods in windows.items():
            print(f"read from the leader, {name}: {summary(during(reads, periods))}")
        print(f"downtime of a move under load: {move_downtime_s(playground):.1f} s")
        if not options.age:  # the chart has one bar for it
            comparison.report("Send an increment to a standby", "btrfs send through ssh", ours_s, theirs_s)


if __name__ == "__main__":
    main()
