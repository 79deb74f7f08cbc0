"""Measures an update of three replicas on orch, Swarm and Compose: how long it takes, and how many requests fail.

    python tests/bench/rolling_update.py [--rounds 2] [--checks none default tuned] [--replicas 3]

The application and its client are those of products.py. The clock starts before the deploy command, and stops when each
new replica has answered the client. The update runs without a health check, with a check that has the default timing,
and with a check whose timing is tuned by hand. Compose replaces containers without waiting for their checks.
"""

import argparse
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from bench import dockerd, products

_TEST = ["CMD", "busybox", "wget", "-q", "-O", "/dev/null", "http://127.0.0.1/"]
#: For each variant: how its results are described, and its keys in the service.
CHECKS: dict[str, tuple[str, products.Service]] = {
    "none": ("without a health check", {}),
    "default": ("with a health check", {"healthcheck": {"test": _TEST}}),
    "tuned": (
        "with a tuned health check",
        {"healthcheck": {"test": _TEST, "start_period": "60s", "start_interval": "200ms"}},
    ),
}


def measure(running: list[products.Product], check: str, rounds: int, replicas: int) -> None:
    """Deploys the application with each product, and then lets them take turns to update it."""
    description, keys = CHECKS[check]
    results = {product.name: products.Series() for product in running}
    for product in running:
        product.write(product.server(0, replicas) | keys)
        product.deploy()
    for version in range(1, rounds + 1):
        for product in running:
            with products.requesting(product) as traffic:
                traffic.wait_for_replicas(version - 1, replicas)
                product.write(product.server(version, replicas) | keys)
                products.time_release(product, traffic, version, replicas, results[product.name])
    for product in running:
        product.remove()
    products.report(f"Update {replicas} replicas {description}", results)


def main() -> None:
    """Runs the benchmark."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=2)
    parser.add_argument("--checks", nargs="+", choices=CHECKS, default=list(CHECKS))
    parser.add_argument("--replicas", type=int, default=3)
    options = parser.parse_args()
    if reason := dockerd.unavailable_reason():
        sys.exit(f"no peer: {reason}")
    with products.on_one_node() as running:
        for check in options.checks:
            measure(running, check, options.rounds, options.replicas)


if __name__ == "__main__":
    main()
