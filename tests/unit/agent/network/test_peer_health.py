"""Detecting unresponsive nodes."""

import pytest

from orch_agent.network.peer_health import MAX_MISSES, MAX_PEERS, PeerLiveness

BOTH = ("192.0.2.1", "192.0.2.2")


def test_consecutive_misses_mark_a_node_unresponsive() -> None:
    """One lost round is tolerated, and one reply clears the state."""
    answers = PeerLiveness()
    assert answers.record_round(BOTH, BOTH) == frozenset()
    for _ in range(MAX_MISSES - 1):
        assert answers.record_round(BOTH, BOTH[:1]) == frozenset()
    assert answers.record_round(BOTH, BOTH[:1]) == {BOTH[1]}
    assert answers.record_round(BOTH, BOTH) == frozenset()


def test_node_that_never_replied_is_ignored() -> None:
    """A firewall may block pings. A node that is no longer a peer is forgotten."""
    answers = PeerLiveness()
    for _ in range(MAX_MISSES + 1):
        assert answers.record_round(BOTH, BOTH[:1]) == frozenset()
    assert answers.next_round(lambda: BOTH[1:]) == [BOTH[1]]
    for _ in range(MAX_MISSES + 1):
        assert answers.record_round(BOTH, ()) == frozenset()


def test_a_peer_that_ignores_pings_is_unresponsive_only_while_it_is_marked_down() -> None:
    """Otherwise its connections would never be reset behind a firewall that blocks ICMP."""
    answers = PeerLiveness()
    for _ in range(MAX_MISSES):
        silent = answers.record_round(BOTH, (), down=BOTH[:1])
    assert silent == {BOTH[0]}
    assert answers.record_round(BOTH, ()) == frozenset()


@pytest.mark.parametrize(("count", "turns"), [(3, 1), (MAX_PEERS, 1), (MAX_PEERS + 1, 2), (1000, 4)])
def test_any_peer_is_noticed_with_few_pings(count: int, turns: int) -> None:
    """A small cluster pings every peer in every round. In a large one, a missed reply is followed up at once."""
    peers, answers, sizes = {f"peer{number}" for number in range(count)}, PeerLiveness(), set[int]()

    def run(rounds: int, down: set[str]) -> frozenset[str]:
        for _ in range(rounds):
            targets = answers.next_round(lambda: peers)
            sizes.add(len(targets))
            silent = answers.record_round(targets, set(targets) - down)
        return silent

    assert not run(turns, set())
    assert max(sizes) == min(count, MAX_PEERS)
    down = {min(peers), max(peers)}
    assert run(turns + MAX_MISSES - 1, down) == down
    assert not run(1, set())
    assert run(MAX_MISSES * turns + 1, peers) == peers
    assert max(sizes) <= 2 * MAX_PEERS
