"""Playground fixtures. Each has its own name and subnet, and is checked for leaks after removal."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support import leaks
from support.cluster.playground_driver import Playground, unique_subnet
from support.cluster.route_lab import Lab, local_lab, route_lab
from support.cluster.shared_playgrounds import build_talker_image, build_test_image, running_playground


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Skips the cluster tests unless running as root."""
    if os.geteuid() != 0:
        for item in items:
            if "cluster" in item.path.parts:
                item.add_marker(pytest.mark.skip(reason="a playground needs root"))


@pytest.fixture(scope="session", autouse=True)
def _netns_mount() -> None:
    """Triggers the permanent mount that `ip netns` creates on first use, so that it is not reported as a leak."""
    if os.geteuid() == 0:
        name = f"orch-first-use-{os.getpid()}"  # parallel workers start at the same moment
        subprocess.run(["ip", "netns", "add", name], check=True)
        subprocess.run(["ip", "netns", "delete", name], check=True)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """Three managers and two workers for one module. Use `healthy_cluster`, which resets them after each test."""
    playground = Playground(
        f"cluster-{os.getpid()}", unique_subnet(3), tmp_path_factory.mktemp("cluster"), managers=3, workers=2
    )
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        yield playground


@pytest.fixture
def healthy_cluster(cluster: Playground) -> Iterator[Playground]:
    """The five-node cluster, healthy and idle.

    Teardown clears all faults, starts stopped nodes, removes the stacks and checks for leaked kernel objects.
    """
    before = {node: leaks.node(node) for node in cluster.nodes}
    yield cluster
    cluster.recover()
    cluster.remove_stacks()
    for node, footprint in before.items():
        remaining = leaks.settled_difference(footprint, lambda node=node: leaks.node(node), only_new=True)  # type: ignore[misc]
        assert not remaining, f"the test leaked on {node.hostname}: {remaining}"


@pytest.fixture(scope="session")
def talker(trio: Playground) -> str:
    """The name of an image on `trio` whose server replies with its host name and the client's address."""
    return build_talker_image(trio)


@pytest.fixture(scope="module")
def module_lab(trio: Playground, request: pytest.FixtureRequest) -> Iterator[Lab]:
    """`trio` with a CA of its own for one module, unless that is marked `local_ca`. Use `lab`."""
    if request.node.get_closest_marker("local_ca"):
        yield local_lab(trio)
        return
    with route_lab(trio) as created:
        yield created


@pytest.fixture
def lab(module_lab: Lab) -> Iterator[Lab]:
    """Three nodes that can serve routes. Teardown removes all stacks."""
    yield module_lab
    module_lab.playground.remove_stacks()
