"""Compares the times to deploy and remove a stack in this checkout with those in another, in alternating pairs.

    python tests/bench/deploy_versions.py OTHER_CHECKOUT [--pairs 12] [--replicas 50 100]

The other checkout needs its own ``.venv`` (`deploy/prepare-host.sh`). Each version gets a playground. A deploy is timed
as in `deploy_replicas.py`, but its monitor period is skipped, so that the two runs of a pair are close together.
"""

from __future__ import annotations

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

ORCH = Path(sys.executable).with_name("orch")


def work() -> None:
    """Reads one number of replicas per line, and answers with the seconds that their deploy and removal took."""
    with bench_playground() as playground:
        environment = {**os.environ, "ORCH_HOST": f"unix://{playground.node.manager_socket}"}
        for replicas in map(int, sys.stdin):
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
            print(elapsed_s, removal_s, flush=True)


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


def timed_deploy(worker: subprocess.Popen[str], replicas: int) -> list[float]:
    """Returns the seconds that a worker's deploy and removal took."""
    assert worker.stdout is not None
    print(replicas, file=worker.stdin, flush=True)
    return [float(word) for word in worker.stdout.readline().split()]


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("other", type=Path, metavar="OTHER_CHECKOUT")
    parser.add_argument("--pairs", type=int, default=12)
    parser.add_argument("--replicas", type=int, nargs="+", default=[50, 100])
    options = parser.parse_args()
    with ExitStack() as stack:
        checkouts = {"this": THIS_CHECKOUT, "other": options.other.resolve()}
        workers = {name: stack.enter_context(start_worker(checkout)) for name, checkout in checkouts.items()}
        for worker in workers.values():
            timed_deploy(worker, 5)  # warm-up: the first deploy loads modules
        for replicas in options.replicas:
            times: dict[str, list[list[float]]] = {name: [] for name in workers}
            for pair in range(options.pairs):
                for name in sorted(workers, reverse=pair % 2 == 1):
                    times[name].append(timed_deploy(workers[name], replicas))
            for index, step in enumerate((f"deploy of {replicas}", f"removal of {replicas}")):
                for name, values in times.items():
                    print(f"{step}: {name:5} {summary([each[index] for each in values])}")
                pairs = zip(times["this"], times["other"], strict=True)
                ratio = median(this[index] / other[index] for this, other in pairs)
                print(f"{step}: this checkout takes {ratio:.2f} times as long (median of the pairs)")


if __name__ == "__main__":
    work() if IS_WORKER else main()
