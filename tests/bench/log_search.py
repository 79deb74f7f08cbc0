"""Compares `orch logs --grep` with `grep -F` on the same files, and watches the node's memory and health checks.

    python tests/bench/log_search.py [--megabytes 1000] [--rounds 3]

The logs of four tasks are filled with access lines, JSON lines, stack traces and a few lines of 40 kB. They are in the
page cache, which favours grep. Both commands write to a pipe, and orch's time includes the start of the command.
"""

import argparse
import json
import os
import re
import resource
import subprocess
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench.idle import parts, sample
from bench.playground_setup import bench_playground
from orch_runtime.supervisor.log_writer import _encode, split_lines
from support.cluster.playground_driver import Playground

#: `checked` logs each health check that it answers.
STACK = """\
services:
  web:
    image: test:1
    command: [sh, -c, "echo ready; exec sleep infinity"]
    stop_grace_period: 0s
    deploy: {replicas: 4}
    logging: {options: {max-size: 10m, max-file: "100"}}
  checked:
    image: test:1
    command: [httpd, -f, -v, -p, "8080", -h, /etc]
    stop_grace_period: 0s
    healthcheck: {interval: 1s}
    x-orch: {healthcheck: {http: 8080/hostname}}
"""
FILE_BYTES = 10_000_000
REQUEST_ID = "4bf92f3577b34da6a3ce929d0e0e4736"
TEXTS = ("payment declined", REQUEST_ID, "timeout", "ERROR", " 503 ", "OutOfMemoryError")
RARE_LINES = (
    *["ERROR payment declined for Zoë: insufficient funds"] * 5,
    f"WARN upstream timeout, answering 503 to {REQUEST_ID}",
    'Traceback (most recent call last):\n  File "/app/cart.py", line 88, in total\nKeyError: price',
    "DEBUG response body " + json.dumps([{"sku": number, "stock": 7} for number in range(1500)]),
)


def usual_line(rng: Random) -> str:
    """Returns a line of a web application."""
    path = f"/api/{rng.choice(['products', 'orders', 'payments', 'users'])}/{rng.randrange(10**6)}"
    method, took_ms = rng.choice(["GET", "GET", "POST"]), rng.randrange(400)
    address = f"10.0.{rng.randrange(256)}.{rng.randrange(256)}"
    fields = {"level": "info", "msg": "request completed", "path": path, "request_id": rng.randbytes(16).hex()}
    forms = (
        f'{address} - - "{method} {path} HTTP/1.1" 200 {rng.randrange(600, 9000)} "Mozilla/5.0 (X11; Linux x86_64)"',
        json.dumps(fields | {"duration_ms": took_ms}),
        f"INFO [worker-{rng.randrange(8)}] shop.OrderRepository: loaded {path} from the cache in {took_ms} ms",
    )
    return rng.choice(forms)


def fill(logs: list[Path], size_bytes: int) -> list[Path]:
    """Gives the logs a rotated file for each past hour, and returns all files."""
    rng = Random(1)
    lines = []
    written = 0
    while written < FILE_BYTES:
        text = RARE_LINES[len(lines)] if len(lines) < len(RARE_LINES) else usual_line(rng)
        records, _ = split_lines(f"{text}\n".encode(), at_end=True)
        lines.append(b"".join(_encode(records, "stdout", f"YYYY-MM-DDTHH:00:00.{rng.randrange(10**9):09d}Z")))
        written += len(lines[-1])
    rng.shuffle(lines)
    content = b"".join(lines)
    files = list(logs)
    for number in range(1, size_bytes // FILE_BYTES // len(logs) + 1):
        hour = time.strftime("%Y-%m-%dT%H", time.gmtime(time.time() - 3600 * number))
        dated = content.replace(b"YYYY-MM-DDTHH", hour.encode())
        for log in logs:
            files.append(log.with_name(f"{log.name}.{number}"))
            files[-1].write_bytes(dated)
    os.sync()
    return files


def grep(files: list[Path], text: str) -> int:
    """Returns the number of lines that grep prints."""
    return subprocess.run(["grep", "-hF", text, *files], capture_output=True, check=False).stdout.count(b"\n")


def search(playground: Playground, text: str, *options: str) -> int:
    """Returns the number of lines that orch prints."""
    return playground.orch("logs", "bench_web", "--grep", text, *options, limit_s=300).stdout.count("\n")


def measure(run: Callable[[], int], processes: dict[int, str]) -> tuple[float, float, int]:
    """Returns the elapsed seconds, the CPU seconds of the command and the processes, and the number of lines."""

    def cpu_s() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime + sample(processes)[1].total() / 1e9

    used_s, started_s = cpu_s(), time.monotonic()
    lines = run()
    return time.monotonic() - started_s, cpu_s() - used_s, lines


def compare(playground: Playground, files: list[Path], processes: dict[int, str], rounds: int) -> None:
    """Prints the medians for each text."""
    print(f"{'text':<36}{'lines':>6}  elapsed s: orch, grep, ratio  CPU s: orch, grep, ratio")
    for text in TEXTS:
        ours, theirs = [], []
        for _ in range(rounds):
            ours.append(measure(partial(search, playground, text), processes))
            theirs.append(measure(partial(grep, files, text), {}))
            assert ours[-1][2] == theirs[-1][2], (text, ours, theirs)
        medians = [[median(run[column] for run in runs) for runs in (ours, theirs)] for column in (0, 1)]
        print(f"{text!r:<36}{ours[0][2]:>6}", *(f"{a:>14.2f}{b:>6.2f}{a / b:>7.1f}" for a, b in medians), flush=True)
    for words in ("ERROR --tail=0", "ERROR --since=12h --until=11h", "error --ignore-case", "stdout"):
        elapsed_s, cpu_s, lines = measure(partial(search, playground, *words.split()), processes)
        print(f"--grep {words}: {lines} lines, {elapsed_s:.2f} s, CPU {cpu_s:.2f} s")


def peak_mib(processes: dict[int, str]) -> float:
    """Returns the sum of the processes' peaks of resident memory."""
    statuses = "".join(Path(f"/proc/{pid}/status").read_text() for pid in processes)
    return sum(map(int, re.findall(r"VmHWM:\s+(\d+)", statuses))) / 1024


def watch_checks(playground: Playground, title: str, work: Callable[[], object]) -> None:
    """Prints the times between the health checks that were answered during some work."""
    started_s = time.time()
    work()
    time.sleep(1)
    lines = playground.orch("logs", "--raw", "--timestamps", "bench_checked").stderr.splitlines()
    times = [datetime.fromisoformat(line.split()[0]).timestamp() for line in lines if "response:" in line]
    gaps = [later - earlier for earlier, later in pairwise(times) if later > started_s]
    print(f"between health checks, {title}: p50 {median(gaps):.3f} s, max {max(gaps):.3f} s, n={len(gaps)}")


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--megabytes", type=int, default=1000)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with bench_playground() as playground, ThreadPoolExecutor(8) as callers:
        playground.deploy("bench", STACK)
        root = playground.layout.state_root
        logs = [next(root.rglob(f"{task.id}/container.log")) for task in playground.running("bench_web")]
        files = fill(logs, options.megabytes * 10**6)
        print(f"{sum(file.stat().st_size for file in files) / 1e9:.2f} GB in {len(files)} files")
        processes = {pid: part for pid, part in parts(playground, 1).items() if part in {"orchd", "manager"}}
        watch_checks(playground, "idle", partial(time.sleep, 5))
        for pid in processes:
            Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
        before_mib = peak_mib(processes)
        watch_checks(playground, "one search", partial(compare, playground, files, processes, options.rounds))
        print(f"more memory in orchd and the manager, one search: {peak_mib(processes) - before_mib:.1f} MiB")
        watch_checks(playground, "eight at once", lambda: [*callers.map(partial(search, playground), ["timeout"] * 8)])
        print(f"more memory in orchd and the manager, eight at once: {peak_mib(processes) - before_mib:.1f} MiB")


if __name__ == "__main__":
    main()
