"""A playground for benchmarks, with the image that they run."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

from support.cluster.consensus_faults import converged
from support.cluster.playground_driver import Playground, unique_subnet
from support.cluster.shared_playgrounds import build_test_image

DATASTORES = ("embedded", "etcd")
#: Sleeps forever but exits promptly on SIGTERM, so the grace period does not affect the results.
SLEEPER = """\
services:
  sleeper:
    image: test:1
    command: ["sh", "-c", 'trap "exit 0" TERM; sleep infinity & wait']
    deploy:
      replicas: {replicas}
      restart_policy: {{delay: {delay}}}
"""


def build_image(playground: Playground) -> None:
    """Builds the image of `SLEEPER`."""
    busybox = shutil.which("busybox")
    assert busybox is not None, "install busybox-static"
    build_test_image(playground, Path(busybox))


@contextmanager
def bench_playground(workers: int = 0, *options: str, with_image: bool = True) -> Iterator[Playground]:
    """Runs a temporary playground with one manager. `options` are for `orch playground up`."""
    with tempfile.TemporaryDirectory() as directory:
        playground = Playground(f"bench-{os.getpid()}", unique_subnet(2), Path(directory), workers=workers)
        playground.up(*options)
        try:
            if with_image:
                build_image(playground)
            yield playground
        finally:
            playground.down()


@contextmanager
def three_managers(datastore: str) -> Iterator[Playground]:
    """Runs a temporary playground with three managers on one of `DATASTORES`."""
    with tempfile.TemporaryDirectory() as directory:
        name, subnet = f"bench-{datastore}-{os.getpid()}", unique_subnet(2 + DATASTORES.index(datastore))
        playground = Playground(name, subnet, Path(directory), managers=3, datastore=datastore)
        try:
            playground.up()
            converged(playground)
            yield playground
        finally:
            playground.down()


def summary(values_s: list[float]) -> str:
    """Formats the median, minimum and maximum of the durations."""
    ordered = sorted(values_s)
    return f"p50 {median(ordered):.3f} s  (min {ordered[0]:.3f}, max {ordered[-1]:.3f}, n={len(ordered)})"
