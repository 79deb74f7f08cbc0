"""Joining, a deploy and `orch status` name the traffic that a firewall blocks."""

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.route_lab import local_lab, service
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = [pytest.mark.slow, pytest.mark.timeout(400)]


@pytest.fixture
def pair(tmp_path: Path, busybox: str) -> Iterator[Playground]:
    """A manager and a worker."""
    playground = Playground(f"blocked-{os.getpid()}", unique_subnet(1), tmp_path, workers=1)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        yield playground


def test_closed_ports_are_named_until_they_are_opened(pair: Playground) -> None:
    """The manager's firewall drops the overlay's port and port 443. Neither the join nor the deploy fails."""

    def status() -> str:
        return pair.orch("status", ok=False).stdout

    lab = local_lab(pair)
    pair.run_on(2, "orch", "cluster", "leave")
    pair.orch("node", "rm", "--force", "node-2")
    rules = "type filter hook input priority 0; udp dport 4789 drop; tcp dport 443 drop"
    pair.run_on(1, "nft", f"table ip wall {{ chain input {{ {rules}; }}; }}")
    token = pair.orch("cluster", "token", "-q", "worker").stdout.strip()
    joined = pair.run_on(2, "orch", "cluster", "join", "--token", token, str(pair.node.address))
    assert "4789" in joined.stderr
    assert status().count("tasks cannot reach each other between node-1 and node-2") == 1

    deployed = lab.deploy("site", web=service("site.localhost"))
    assert "warning: node-1: does not admit clients to 443/tcp" in deployed.stderr
    wait_for(lambda: "443/tcp" in status(), "the closed port in the status", 90, pause_s=0.5)

    pair.run_on(1, "nft", "delete table ip wall")
    wait_for(lambda: status() == "All is well.\n", "the end of both problems", 90, pause_s=0.5)
