"""Measures how long it takes to deploy and remove 50 and 100 replicas of a sleeping container.

    python tests/bench/deploy_replicas.py [--rounds 3] [--replicas 50 100] [--peer | --datastores]

`orch deploy` is timed until it reports that all replicas are running, which excludes the 5 s monitor period. `orch
stack rm` is timed until it exits. --peer alternates with `docker stack deploy` and prints the ratio. --datastores
alternates between two clusters of three managers, one on each datastore.
"""

import argparse
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import comparison, dockerd
from bench.playground_setup import SLEEPER, bench_playground, build_image, summary, three_managers
from support.cluster.playground_driver import ORCH, Playground

#: Both clean up in the background after a removal, which must not count against the other.
SETTLE_S = 3.0


def timed_deploy(playground: Playground, replicas: int) -> tuple[float, float]:
    """Returns the seconds taken by a deploy and by the following removal."""
    file = playground.file(SLEEPER.format(replicas=replicas, delay="0s"))
    started = time.monotonic()
    args = [ORCH, "deploy", "--stack", "bench", "--progress", "json", file]
    environment = {**os.environ, "ORCH_HOST": f"unix://{playground.node.manager_socket}"}
    deployed = 0.0
    with subprocess.Popen(
        args, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True, env=environment
    ) as deploy:
        assert deploy.stderr is not None
        for line in deploy.stderr:
            if f'"running": {replicas},' in line and not deployed:
                deployed = time.monotonic() - started
    assert deploy.returncode == 0
    assert len(playground.running("bench_sleeper")) == replicas
    started = time.monotonic()
    playground.orch("stack", "rm", "bench", limit_s=120)
    return deployed, time.monotonic() - started


def compare_datastores(rounds: int, counts: list[int]) -> None:
    """Deploys on both datastores in turns, and prints the ratio of their speeds."""
    with three_managers("embedded") as embedded, three_managers("etcd") as on_etcd:
        playgrounds = {"embedded": embedded, "etcd": on_etcd}
        for playground in playgrounds.values():
            build_image(playground)
            timed_deploy(playground, 6)  # warm-up: each node fetches the image
        for replicas in counts:
            times_s: dict[str, list[tuple[float, float]]] = {name: [] for name in playgrounds}
            for number in range(rounds):
                for name in sorted(playgrounds, reverse=number % 2 == 1):
                    times_s[name].append(timed_deploy(playgrounds[name], replicas))
            for index, label in enumerate(("deploy", "rm")):
                ours, theirs = ([pair[index] for pair in times_s[name]] for name in ("etcd", "embedded"))
                print(f"{label} of {replicas}: embedded {summary(theirs)}")
                print(f"{label} of {replicas}: etcd     {summary(ours)}  ratio {median(theirs) / median(ours):.2f}")


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--replicas", type=int, nargs="+", default=[50, 100])
    baseline = parser.add_mutually_exclusive_group()
    baseline.add_argument(
        "--datastores", action="store_true", help="compare the etcd datastore with the embedded datastore"
    )
    baseline.add_argument("--peer", action="store_true", help="measure Docker Swarm alternately with orch")
    options = parser.parse_args()
    if options.datastores:
        compare_datastores(options.rounds, options.replicas)
        return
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
                    time.sleep(SETTLE_S)
                    theirs.append((peer.deploy("bench", replicas), peer.remove("bench")))
                    time.sleep(SETTLE_S)
            for index, label in enumerate(("deploy", "rm")):
                own = sorted(pair[index] for pair in ours)
                print(f"{label} of {replicas}: orch   {summary(own)}")
                if theirs:
                    other = sorted(pair[index] for pair in theirs)
                    ratio = median(other) / median(own)
                    print(f"{label} of {replicas}: docker {summary(other)}  orch is {ratio:.1f} times as fast")
                    if replicas == max(options.replicas):
                        comparison.report(f"{('Deploy', 'Remove')[index]} {replicas} replicas", "Swarm", own, other)


if __name__ == "__main__":
    main()
