"""Measures how long it takes to deploy and remove 50 and 100 replicas of a sleeping container.

    python tests/bench/deploy_replicas.py [--rounds 3] [--replicas 50 100] [--peer]

`orch deploy` is timed until it reports that all replicas are running, which excludes the 5 s monitor period. `orch
stack rm` is timed until it exits. --peer alternates with `docker stack deploy` and prints the ratio.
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

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import dockerd
from bench.playground_setup import SLEEPER, bench_playground, summary
from cluster.playground_driver import ORCH, Playground


def timed_deploy(playground: Playground, replicas: int) -> tuple[float, float]:
    """Returns the seconds taken by a deploy and by the following removal."""
    file = playground.file(SLEEPER.format(replicas=replicas, delay="0s"))
    started = time.monotonic()
    args = [ORCH, "deploy", "--name", "bench", "--progress", "plain", file]
    environment = {**os.environ, "ORCH_HOST": f"unix://{playground.node.manager_socket}"}
    deployed = 0.0
    with subprocess.Popen(
        args, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, env=environment
    ) as deploy:
        assert deploy.stderr is not None
        for line in deploy.stderr:
            if f"{replicas}/{replicas} running" in line and not deployed:
                deployed = time.monotonic() - started
    assert deploy.returncode == 0
    assert len(playground.running("bench_sleeper")) == replicas
    started = time.monotonic()
    playground.orch("stack", "rm", "bench", limit_s=120)
    return deployed, time.monotonic() - started


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--replicas", type=int, nargs="+", default=[50, 100])
    parser.add_argument("--peer", action="store_true", help="measure Docker Swarm alternately with orch")
    options = parser.parse_args()
    if options.peer and (reason := dockerd.unavailable_reason()):
        sys.exit(f"no peer: {reason}")
    with ExitStack() as stack:
        playground = stack.enter_context(bench_playground())
        peer = stack.enter_context(dockerd.swarm()) if options.peer else None
        timed_deploy(playground, 5)  # warm-up: the first deploy loads modules
        for replicas in options.replicas:
            ours: list[tuple[float, float]] = []
            theirs: list[tuple[float, float]] = []
            for _ in range(options.rounds):
                ours.append(timed_deploy(playground, replicas))
                if peer is not None:
                    theirs.append((peer.deploy("bench", replicas), peer.remove("bench")))
            for index, label in enumerate(("deploy", "rm")):
                own = sorted(pair[index] for pair in ours)
                print(f"{label} of {replicas}: orch   {summary(own)}")
                if theirs:
                    other = sorted(pair[index] for pair in theirs)
                    ratio = median(other) / median(own)
                    print(f"{label} of {replicas}: docker {summary(other)}  orch is {ratio:.1f} times as fast")


if __name__ == "__main__":
    main()
