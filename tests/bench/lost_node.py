"""Measures what a client sees when a worker loses power, on orch and on Swarm.

    python tests/bench/lost_node.py [--rounds 3]

A manager and a worker each run two replicas of the application of products.py, and the client is on the manager. The
worker falls silent: it closes no connection and answers no packet. One clock stops when the last request is sent that
gets no answer, and the other when both replacements have answered. The count of failed requests also includes those
that a replacement refuses before it listens. Each round has new clusters. Compose has only one node.
"""

import argparse
import sys
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import dockerd, products
from bench.playground_setup import bench_playground
from orch_playground import power

REPLICAS = 4
#: The default of both products. The rounds cut the power at different points of this period.
HEARTBEAT_S = 5.0


def lose_worker(product: products.Product, cut_power: Callable[[], None], delay_s: float) -> tuple[float, float, int]:
    """Returns the seconds until requests avoid the worker and until the replicas are back, and the failed requests."""
    product.write(product.server(1, REPLICAS))
    product.deploy()
    with products.requesting(product) as traffic:
        traffic.wait_for_replicas(1, REPLICAS)
        traffic.wait_until_steady()
        time.sleep(delay_s)
        cut_s = time.monotonic()
        cut_power()
        back_s = traffic.wait_for_replicas(1, REPLICAS, since_s=time.monotonic())
        traffic.wait_until_steady()
    replacements = len({answer.hostname for answer in traffic.answers}) - REPLICAS
    assert replacements == REPLICAS // 2, f"{product.name} replaced {replacements} replicas, so the rounds differ"
    failures_s = traffic.failed_since(cut_s)
    return max(set(failures_s) - traffic.refusals_s, default=cut_s) - cut_s, back_s - cut_s, len(failures_s)


def on_orch(delay_s: float) -> tuple[float, float, int]:
    """Runs one round on a new playground."""
    with bench_playground(1, "--no-disks") as playground:
        return lose_worker(products.Orch(playground), partial(power.power_off, playground.node_layout(2)), delay_s)


def on_swarm(delay_s: float) -> tuple[float, float, int]:
    """Runs one round on a new Swarm."""
    with dockerd.manager_and_worker() as (manager, cut_power):
        return lose_worker(products.Swarm(manager), cut_power, delay_s)


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    if reason := dockerd.unavailable_reason():
        sys.exit(f"no peer: {reason}")
    rounds = {products.Orch.name: on_orch, products.Swarm.name: on_swarm}
    requests, replicas = ({name: products.Series() for name in rounds} for _ in range(2))
    for number in range(options.rounds):
        for name, one_round in rounds.items():
            failing_s, missing_s, failed = one_round(HEARTBEAT_S * number / options.rounds)
            requests[name].times_s.append(failing_s)
            requests[name].failed.append(failed)
            replicas[name].times_s.append(missing_s)
    products.report("Lose a node: requests avoid it", requests)
    products.report("Lose a node: the replicas are back", replicas)


if __name__ == "__main__":
    main()
