"""Rules for reports that the leader's process has ended (docs/decisions/0061-fast-failover.md)."""

from collections.abc import Sequence

import pytest

from orch_consensus.datastore import Role
from orch_raft.core.messages import MessageKind
from support.raft.core.harness import Network, NodeHarness, single_node

TERM = 2


def led_by_first(voters: int, learners: Sequence[int] = ()) -> Network:
    network = Network(range(1, voters + 1), learners)
    network.elect(1)
    return network


def report(network: Network, *raft_ids: int) -> None:
    """Reports the exit of member 1 to these members at the same moment."""
    for raft_id in raft_ids:
        network[raft_id].node.report_exit(1)
    network.deliver()


def follower(raft_id: int) -> NodeHarness:
    """Returns one of five members, which follows member 1."""
    harness = single_node([1, 2, 3, 4, 5], raft_id=raft_id)
    harness.step(MessageKind.HEARTBEAT, 1, TERM)
    return harness


def campaign_ticks(harness: NodeHarness, ticks: int) -> list[int]:
    """Advances time and returns the ticks at which the member asks for pre-votes. 0 is before the first tick."""
    found = []
    for tick in range(ticks + 1):
        if tick:
            harness.node.tick()
        if any(message.kind is MessageKind.PRE_VOTE for message in harness.process()):
            found.append(tick)
    return found


@pytest.mark.parametrize("voters", [3, 4, 5, 7])
def test_exit_of_the_leader_elects_a_successor_without_a_tick(voters: int) -> None:
    """When all followers notice the exit, the first in rank is elected at once, in the next term."""
    network = led_by_first(voters)
    network.isolate(1)
    report(network, *range(2, voters + 1))
    assert (network.leader(), network[2].node.term) == (2, TERM + 1)


@pytest.mark.parametrize(("voters", "refused"), [(2, [2]), (3, [2]), (3, [3]), (4, [2, 3]), (5, [2, 3]), (5, [2, 5])])
@pytest.mark.parametrize("cut", ["neither", "to the leader", "from the leader"])
def test_minority_cannot_depose_a_living_leader(voters: int, refused: list[int], cut: str) -> None:
    """Followers that are too few for a quorum change no term, however often they suspect the leader."""
    network = led_by_first(voters)
    if voters % 2:  # with an even number, the leader needs one of them for its quorum
        links = {
            "neither": [],
            "to the leader": [(n, 1) for n in refused],
            "from the leader": [(1, n) for n in refused],
        }
        network.cut = set(links[cut])
    for _ in range(40):
        report(network, *refused)
        network.tick(1)
    network.heal()
    network.tick(1)
    assert {(harness.node.leader_id, harness.node.term) for harness in network.harnesses.values()} == {(1, TERM)}


def test_message_of_the_suspected_leader_renews_the_lease() -> None:
    """False reports to different followers at different times do not add up to a quorum."""
    network = led_by_first(3)
    report(network, 3)
    network.tick(1, 1)
    report(network, 2)
    assert (network.leader(), network[1].node.term) == (1, TERM)


def test_follower_of_a_suspected_leader_does_not_campaign() -> None:
    """After a false report, a follower is quiet again for as long as heartbeats arrive."""
    harness = follower(2)
    harness.node.report_exit(1)
    harness.process()
    for _ in range(20):
        harness.step(MessageKind.HEARTBEAT, 1, TERM)
        assert campaign_ticks(harness, 1) == []


def test_only_a_report_about_the_followed_leader_counts() -> None:
    """The exit of another follower changes nothing, and a leader ignores a report about itself."""
    network = led_by_first(3)
    network[2].node.report_exit(3)
    network[1].node.report_exit(1)
    assert [network[raft_id].node.leader_id for raft_id in (1, 2)] == [1, 1]


def test_early_pre_vote_is_repeated() -> None:
    """A pre-vote that arrives before the receiver has noticed the exit is repeated at the next tick."""
    network = led_by_first(3)
    network.isolate(1)
    report(network, 2)
    report(network, 3)
    assert network[2].node.role is Role.PRE_CANDIDATE
    network.tick(1, 2, 3)
    assert (network.leader(), network[2].node.term) == (2, TERM + 1)


@pytest.mark.parametrize(("raft_id", "first_tick"), [(2, 0), (3, 2), (4, 4), (5, 6)])
def test_members_campaign_in_order_of_rank(raft_id: int, first_tick: int) -> None:
    """Each voter has its own turn, in the order of the IDs without the leader's."""
    harness = follower(raft_id)
    harness.node.report_exit(1)
    assert campaign_ticks(harness, 9)[0] == first_tick


def test_longest_log_wins_without_waiting_for_its_turn() -> None:
    """A follower that refuses a shorter log moves up one turn."""
    network = led_by_first(3)
    network.cut = {(1, 2)}
    network.propose(1, b"only on 1 and 3")
    network.isolate(1)
    report(network, 2, 3)
    assert (network.leader(), network[3].node.term) == (3, TERM + 1)


def test_only_up_to_date_follower_of_five_wins_soon() -> None:
    """The last in rank wins within three ticks if it alone can, because another member is down too."""
    network = led_by_first(5)
    network.cut = {(1, 2), (1, 3)}
    network.propose(1, b"only on 1, 4 and 5")
    network.isolate(1)
    network.isolate(4)
    report(network, 2, 3, 5)
    network.tick(3, 2, 3, 5)
    assert (network.leader(), network[5].node.term) == (5, TERM + 1)


def test_crossing_pre_votes_do_not_split_the_vote() -> None:
    """Two members whose pre-votes cross both make way, and the first in rank wins at the next tick."""
    network = led_by_first(3)
    network.isolate(1)
    for raft_id in (2, 3):
        network[raft_id].node.report_exit(1)
    network[3].node.tick()
    network[3].node.tick()
    network.deliver()
    network.tick(1, 2, 3)
    assert (network.leader(), network[2].node.term) == (2, TERM + 1)


def test_late_message_of_the_dead_leader_costs_two_heartbeats() -> None:
    """A message that was in transit at the exit does not make the follower wait for an election timeout."""
    harness = follower(2)
    harness.node.report_exit(1)
    harness.step(MessageKind.HEARTBEAT, 1, TERM)
    assert campaign_ticks(harness, 2) == [2]


def test_suspicion_lapses() -> None:
    """A member that finds no quorum returns to the ordinary timeouts after one of them."""
    harness = follower(2)
    harness.node.report_exit(1)
    assert campaign_ticks(harness, 18) == list(range(10))


def test_suspicion_ends_with_its_term() -> None:
    """A candidate has a whole election timeout to collect its votes, however slow the disks are."""
    harness = follower(2)
    harness.node.report_exit(1)
    for voter in (3, 4):
        harness.step(MessageKind.PRE_VOTE_RESPONSE, voter, TERM + 1)
    assert campaign_ticks(harness, 9) == []
    assert harness.node.role is Role.CANDIDATE


def test_learner_does_not_campaign_after_an_exit() -> None:
    """A learner that notices the exit only stops following."""
    network = led_by_first(1, learners=[2])
    network[2].node.report_exit(1)
    assert campaign_ticks(network[2], 30) == []
