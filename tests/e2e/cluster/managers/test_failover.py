"""A leader whose process has ended is replaced without a timeout. One that a firewall hides from a follower stays."""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from orch_proto import defaults
from support.cluster.consensus_faults import converged
from support.cluster.playground_driver import Playground, on_node, unique_subnet, wait_for
from support.cluster.shared_playgrounds import running_playground

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]

#: The nftables rule on the follower, by what it does to the follower's connections to the leader.
RULES = {
    "all reset": "reject with tcp reset",
    "new ones refused": "tcp flags & (syn | ack) == syn reject",
}


@pytest.fixture(scope="module", params=["embedded", "etcd"])
def trio(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    folder = tmp_path_factory.mktemp("failover")
    playground = Playground(f"failover-{os.getpid()}", unique_subnet(3), folder, managers=3, datastore=request.param)
    with running_playground(playground):
        yield playground


def run_in_network(playground: Playground, node: int, *command: str) -> str:
    """Runs a command in a node's network namespace, and returns its output."""
    layout = playground.node_layout(node)
    return on_node(layout, lambda: subprocess.run(command, check=True, capture_output=True, text=True)).stdout


def suspicions(playground: Playground, node: int) -> int:
    """Returns how often a manager has found that its leader refuses connections."""
    return playground.node_layout(node).log_file.read_text().count(".leader_refuses_connections")


def wait_until_watched(playground: Playground, leader: int, follower: int) -> None:
    """Waits until the follower holds its connection to the leader, the only one on which nothing is ever sent."""
    target = f"{playground.node_layout(leader).address}:{defaults.MANAGER_PORT}"

    def is_watching() -> bool:
        lines = run_in_network(playground, follower, "ss", "-HOtni", "state", "established", "dst", target)
        return any("bytes_sent" not in line for line in lines.splitlines())

    wait_for(is_watching, "the follower to watch the leader")


@contextmanager
def rejecting(playground: Playground, follower: int, leader: int, rule: str) -> Iterator[None]:
    match = f"ip daddr {playground.node_layout(leader).address} tcp dport {defaults.MANAGER_PORT}"
    chain = f"chain out {{ type filter hook output priority 0; {match} {rule}; }}"
    run_in_network(playground, follower, "nft", f"table inet firewall {{ {chain}; }}")
    try:
        yield
    finally:
        run_in_network(playground, follower, "nft", "delete table inet firewall")


@pytest.mark.parametrize("rule", RULES.values(), ids=RULES)
def test_living_leader_behind_a_reject_rule_keeps_its_term(trio: Playground, rule: str) -> None:
    """A follower that is refused suspects the leader, which keeps leading and accepting writes."""
    converged(trio)
    leader, term = trio.leader(), trio.info().raft_term
    follower = leader % 3 + 1
    wait_until_watched(trio, leader, follower)
    before = suspicions(trio, follower)
    with rejecting(trio, follower, leader, rule):
        # The follower notices when it next renews its connection.
        wait_for(lambda: suspicions(trio, follower) > before, "the follower to suspect the leader", 60)
        for _ in range(3):
            trio.orch("config", "create", "written", "-", stdin="x", node=leader)
            trio.orch("config", "rm", "written", node=leader)
    converged(trio)
    assert (trio.leader(), trio.info().raft_term) == (leader, term)


@pytest.mark.guarantee("the cluster heals itself")
@pytest.mark.slow
def test_followers_notice_each_kill_of_the_leader(trio: Playground) -> None:
    """A follower notices the exit before any timeout, also of a leader that was itself elected that way."""
    for number in range(2):
        converged(trio)
        leader = trio.leader()
        followers = [node for node in (1, 2, 3) if node != leader]
        for follower in followers:
            wait_until_watched(trio, leader, follower)
        before = sum(suspicions(trio, follower) for follower in followers)
        trio.kill("manager", leader)
        trio.orch("config", "create", f"after-kill-{number}", "-", stdin="x", node=followers[0])
        assert sum(suspicions(trio, follower) for follower in followers) > before
