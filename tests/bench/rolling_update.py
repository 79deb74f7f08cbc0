"""Measures how long a rolling update of three replicas takes, until all three serve the new version.

    python tests/bench/rolling_update.py [--rounds 3] [--peer]

The program listens one second after it starts, and needs almost no CPU, so the result shows the fixed waits. The update
runs with a plain health check, with a check whose timing is tuned by hand, and without a check. The clock starts before
the deploy command, and stops when each new replica has answered a request to the published port.

Docker Swarm (--peer) runs the same file with the plain check, but without the published port, because the routing mesh
needs IPVS. Its clock stops when it reports three new tasks as running, which it does once their checks have passed.
"""

from __future__ import annotations

import argparse
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import comparison, dockerd
from bench.playground_setup import bench_playground, summary
from support.cluster.playground_driver import Playground, wait_for

REPLICAS = 3
PORT = 8471
LIMIT_S = 200.0
SERVICE = """\
version: "3.8"
services:
  web:
    image: {image}
    command:
      - sh
      - -c
      - trap "exit 0" TERM; sleep 1; echo {version} $$HOSTNAME >/index.html; busybox httpd -f -p 80 -h / & wait
    deploy: {{replicas: {replicas}}}
    healthcheck: {check}
"""
PUBLISHED = f'    ports: ["{PORT}:80"]\n'
ON_THE_BRIDGE = "    networks: [host_bridge]\nnetworks:\n  host_bridge: {external: true, name: bridge}\n"
_TEST = "test: [CMD, busybox, wget, -q, -O, /dev/null, 'http://127.0.0.1/']"
PLAIN, TUNED = "plain check", "tuned check"
CHECKS = {
    PLAIN: f"{{{_TEST}}}",
    TUNED: f"{{{_TEST}, start_period: 60s, start_interval: 200ms}}",
    "no check": "{disable: true}",
}


def update_orch(playground: Playground, check: str) -> float:
    """Deploys a stack, updates it and removes it. Returns the seconds until all updated replicas have answered."""

    def deploy(version: int) -> None:
        text = SERVICE.format(image="test:1", version=version, replicas=REPLICAS, check=check) + PUBLISHED
        playground.deploy("bench", text, limit_s=LIMIT_S)

    updated: set[str] = set()

    def all_have_answered() -> bool:
        version, hostname = playground.get(PORT).split()
        if version == "2":
            updated.add(hostname)
        return len(updated) == REPLICAS

    deploy(1)
    with ThreadPoolExecutor(1) as thread:
        started = time.monotonic()
        command = thread.submit(deploy, 2)
        wait_for(all_have_answered, "answers from all new replicas", LIMIT_S, pause_s=0.02)
        elapsed_s = time.monotonic() - started
        command.result()
    playground.orch("stack", "rm", "bench")
    return elapsed_s


def update_swarm(peer: dockerd.Docker) -> float:
    """Does the same on Swarm, and returns the seconds until all updated replicas run."""

    def running_tasks() -> set[str]:
        rows = peer.run("service", "ps", "--format", "{{.ID}} {{.CurrentState}}", "bench_web").splitlines()
        return {row.split()[0] for row in rows if row.split()[1] == "Running"}

    def deploy(version: int, old_tasks: set[str]) -> None:
        file = peer.directory / "stack.yml"
        text = SERVICE.format(image="bench:1", version=version, replicas=REPLICAS, check=CHECKS[PLAIN])
        file.write_text(text + ON_THE_BRIDGE)
        peer.run("stack", "deploy", "--resolve-image", "never", "-c", str(file), "bench")
        wait_for(lambda: len(running_tasks() - old_tasks) == REPLICAS, "Swarm's new tasks", LIMIT_S, pause_s=0.1)

    deploy(1, set())
    old_tasks = running_tasks()
    started = time.monotonic()
    deploy(2, old_tasks)
    elapsed_s = time.monotonic() - started
    peer.remove("bench")
    return elapsed_s


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--peer", action="store_true", help="measure Docker Swarm alternately with orch")
    options = parser.parse_args()
    if options.peer and (reason := dockerd.unavailable_reason()):
        sys.exit(f"no peer: {reason}")
    ours: dict[str, list[float]] = {name: [] for name in CHECKS}
    theirs: list[float] = []
    with ExitStack() as stack:
        playground = stack.enter_context(bench_playground())
        peer = stack.enter_context(dockerd.swarm()) if options.peer else None
        for _ in range(options.rounds):
            for name, check in CHECKS.items():
                ours[name].append(update_orch(playground, check))
            if peer is not None:
                theirs.append(update_swarm(peer))
    for name, times_s in ours.items():
        print(f"{name}: orch   {summary(times_s)}")
    print(f"the plain check takes {median(ours[PLAIN]) / median(ours[TUNED]):.2f} times as long as the tuned check")
    if theirs:
        print(f"{PLAIN}: docker {summary(theirs)}  orch is {median(theirs) / median(ours[PLAIN]):.1f} times as fast")
        comparison.report(f"Update {REPLICAS} replicas with a health check", "Swarm", ours[PLAIN], theirs)


if __name__ == "__main__":
    main()
