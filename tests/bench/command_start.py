"""Times short commands, including the start of Python.

First, each product lists the same running application: `orch service ls`, and `docker service ls` and
`docker compose ps` on a real dockerd. Then `orch` and `docker` run more commands, and both talk to orch.

PYTHONPATH=tests tests/isolated.sh .venv/bin/python tests/bench/command_start.py
"""

import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench import dockerd, products
from bench.playground_setup import SLEEPER, bench_playground, summary
from support.docker.clients import installed_client

ROUNDS = 10
ORCH = Path(sys.executable).with_name("orch")
COMMANDS = (
    "--help",
    "version",
    "service ls",
    "service ps bench_sleeper",
    "service inspect bench_sleeper",
    "ps",
    "stack ls",
    "node ls",
    "network ls",
    "image ls",
    "volume ls",
    "stack config -c stack.yml",
)


def children_cpu_s() -> float:
    """Returns the CPU time of all finished child processes."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def measure(program: Path, command: str, directory: str) -> tuple[float, float]:
    """Runs a command and returns its CPU time and its elapsed time in seconds."""
    cpu_s, started_s = children_cpu_s(), time.monotonic()
    subprocess.run([program, *command.split()], cwd=directory, capture_output=True, check=True)
    return children_cpu_s() - cpu_s, time.monotonic() - started_s


def compare_products() -> None:
    """Prints how long each product takes to list its services."""
    with products.on_one_node() as running:
        results = {product.name: products.Series() for product in running}
        for product in running:
            product.write(product.server(1, replicas=3))
            product.deploy()
            with products.requesting(product) as traffic:
                traffic.wait_for_replicas(1, replicas=3)
        for product in running * ROUNDS:
            started_s = time.monotonic()
            assert "web" in product.run(*product.list_command)
            results[product.name].times_s.append(time.monotonic() - started_s)
    products.report("List the services", results)


def compare_clients() -> None:
    """Prints the least CPU time of each command, which depends little on load, and the elapsed times."""
    programs = (ORCH, installed_client("docker-29"))
    with bench_playground() as playground, tempfile.TemporaryDirectory() as directory:
        os.environ["ORCH_HOST"] = f"unix://{playground.node.manager_socket}"
        os.environ["DOCKER_HOST"] = f"unix://{playground.node.docker_socket}"
        Path(directory, "stack.yml").write_text(SLEEPER.format(replicas=3, delay="1s"))
        measure(ORCH, "deploy -c stack.yml bench", directory)
        for command in COMMANDS:
            rounds = [{program: measure(program, command, directory) for program in programs} for _ in range(ROUNDS)]
            for program in programs:
                cpu_s, elapsed_s = zip(*(times[program] for times in rounds), strict=True)
                print(f"{program.name:6} {command:30} CPU {min(cpu_s):.3f} s, elapsed {summary(list(elapsed_s))}")


def main() -> None:
    """Runs the benchmark."""
    if reason := dockerd.unavailable_reason():
        sys.exit(f"no peer: {reason}")
    compare_products()
    compare_clients()


if __name__ == "__main__":
    main()
