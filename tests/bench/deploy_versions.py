"""Compares the times of a deploy, its removal and some short commands in this checkout with those in another.

    python tests/bench/deploy_versions.py OTHER_CHECKOUT [--pairs 12] [--replicas 50 100] [--commands [--cold]]

The other checkout needs its own ``.venv`` (`deploy/prepare-host.sh`). Each version gets a playground, and they run in
alternating pairs. A deploy is timed as in `deploy_replicas.py`, but its monitor period is skipped, so that the two runs
of a pair are close together. --commands adds `COMMANDS`. With --cold, the fork server of the node's helpers is killed
before each command, as if the node had been idle.
"""

import argparse
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

# A worker runs in the checkout that it measures, and uses that checkout's helpers.
IS_WORKER = sys.argv[1:] == ["--worker"]
THIS_CHECKOUT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str((Path.cwd() if IS_WORKER else THIS_CHECKOUT) / "tests"))

from bench.playground_setup import SLEEPER, bench_playground, summary  # noqa: E402 - needs the path above
from support.cluster.interruptions import programs  # noqa: E402
from support.cluster.playground_driver import Playground  # noqa: E402

ORCH = Path(sys.executable).with_name("orch")
#: The arguments of each short command. FOLDER is a directory with the files `small` and `large`.
COMMANDS = {
    "exec": "exec short_sleeper.1 true",
    "cp in, 4 KiB": "cp FOLDER/small short_sleeper.1:/small",
    "cp out, 4 KiB": "cp short_sleeper.1:/small FOLDER/back",
    "cp in, 64 MiB": "cp FOLDER/large short_sleeper.1:/large",
    "cp out, 64 MiB": "cp short_sleeper.1:/large FOLDER/back",
    "volume ls": "volume ls",
    "volume inspect": "volume inspect volume-0",
    "top": "top short_sleeper",
}


def work() -> None:
    """Reads one request per line, and answers with seconds: those of a command, or of a deploy and its removal."""
    with bench_playground() as playground:
        for request in map(str.strip, sys.stdin):
            if request == "prepare":
                prepare_commands(playground)
                print(flush=True)
            elif request == "cool":
                for server in programs(playground, 1, "orch_agent.helpers.fork_server"):
                    server.kill()
                print(flush=True)
            elif request in COMMANDS:
                started = time.monotonic()
                playground.orch(*COMMANDS[request].replace("FOLDER", str(playground.folder)).split())
                print(time.monotonic() - started, flush=True)
            else:
                print(*deploy_and_remove(playground, int(request)), flush=True)


def prepare_commands(playground: Playground) -> None:
    """Creates the task, the files and the volumes that `COMMANDS` use."""
    playground.deploy("short", SLEEPER.format(replicas=1, delay="0s"))
    (playground.folder / "small").write_bytes(os.urandom(4096))
    (playground.folder / "large").write_bytes(os.urandom(64 << 20))
    for number in range(5):
        playground.orch("volume", "create", f"volume-{number}")


def deploy_and_remove(playground: Playground, replicas: int) -> tuple[float, float]:
    """Returns the seconds that a deploy and its removal took."""
    environment = {**os.environ, "ORCH_HOST": f"unix://{playground.node.manager_socket}"}
    file = playground.file(SLEEPER.format(replicas=replicas, delay="0s"))
    command = [ORCH, "deploy", "--stack", "bench", "--progress", "json", file]
    started = time.monotonic()
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=environment
    ) as deploy:
        assert any(f'"running": {replicas},' in line for line in deploy.stdout or ())
        elapsed_s = time.monotonic() - started
        deploy.kill()
    started = time.monotonic()
    playground.orch("stack", "rm", "bench")
    removal_s = time.monotonic() - started
    time.sleep(0.3)  # The node deletes the tasks' files in the background.
    return elapsed_s, removal_s


def start_worker(checkout: Path) -> subprocess.Popen[str]:
    """Starts a worker in its own namespaces, with the checkout's interpreter."""
    programs = checkout / ".venv/bin"
    return subprocess.Popen(
        [THIS_CHECKOUT / "tests/isolated.sh", programs / "python", Path(__file__).resolve(), "--worker"],
        cwd=checkout,
        env={**os.environ, "PATH": f"{programs}:{os.environ['PATH']}"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )


def ask(worker: subprocess.Popen[str], request: str) -> list[float]:
    """Sends a request to a worker, and returns the seconds that it has measured."""
    assert worker.stdout is not None
    print(request, file=worker.stdin, flush=True)
    return [float(word) for word in worker.stdout.readline().split()]


def compare(
    workers: dict[str, subprocess.Popen[str]], request: str, steps: list[str], pairs: int, *, is_cold: bool = False
) -> None:
    """Runs a request in alternating pairs, and prints the times and their ratio for each of its steps."""
    times: dict[str, list[list[float]]] = {name: [] for name in workers}
    for pair in range(pairs):
        for name in sorted(workers, reverse=pair % 2 == 1):
            if is_cold:
                ask(workers[name], "cool")
            times[name].append(ask(workers[name], request))
    for index, step in enumerate(steps):
        for name, values in times.items():
            print(f"{step}: {name:5} {summary([each[index] for each in values])}")
        ratio = median(this[index] / other[index] for this, other in zip(times["this"], times["other"], strict=True))
        print(f"{step}: this checkout takes {ratio:.2f} times as long (median of the pairs)", flush=True)


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other", type=Path, metavar="OTHER_CHECKOUT")
    parser.add_argument("--pairs", type=int, default=12)
    parser.add_argument("--replicas", type=int, nargs="*", default=[50, 100])
    parser.add_argument("--commands", action="store_true")
    parser.add_argument("--cold", action="store_true")
    options = parser.parse_args()
    with ExitStack() as stack:
        checkouts = {"this": THIS_CHECKOUT, "other": options.other.resolve()}
        workers = {name: stack.enter_context(start_worker(checkout)) for name, checkout in checkouts.items()}
        for worker in workers.values():
            ask(worker, "5")  # warm-up: the first deploy loads modules
        for replicas in options.replicas:
            compare(workers, str(replicas), [f"deploy of {replicas}", f"removal of {replicas}"], options.pairs)
        if options.commands:
            for worker in workers.values():
                ask(worker, "prepare")
            for command in COMMANDS:
                compare(workers, command, [command], options.pairs, is_cold=options.cold)


if __name__ == "__main__":
    work() if IS_WORKER else main()
