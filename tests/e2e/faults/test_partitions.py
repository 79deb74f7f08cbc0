"""Clients write on every node while a volume fails over automatically after partitions, power cuts and disk faults."""

import os
from pathlib import Path

import pytest

from support.cluster.ledger import SHORT_LEASE, STACK, VOLUME, rows_on, wait_for_lease, writing
from support.cluster.playground_driver import Playground, wait_for
from support.cluster.standbys import standby_playground

ROUNDS = int(os.environ.get("ORCH_TEST_FAILOVERS") or 20)
DISK_FAULTS = ("dead", "read-only", "hang")
#: Each partition is named for what else fails during it, or for its direction.
PARTITIONS = ("orchd", "none", "leader", "network", "one-way")
FAULTS = (PARTITIONS[0], "power", *DISK_FAULTS, *PARTITIONS[1:])
RUNS = (
    pytest.param(1, id="once", marks=pytest.mark.slow),
    pytest.param(ROUNDS, id="many", marks=(pytest.mark.long, pytest.mark.timeout(300 + 180 * ROUNDS))),
)


def partition(playground: Playground, fault: str, old: int, leader: int) -> None:
    name = playground.node_layout(old).hostname
    others = [node for node in playground.nodes if node.number != old]
    playground.partition(f"{','.join(node.hostname for node in others)}>{name}" if fault == "one-way" else name)
    if fault == "leader":  # if that is the old node's, the next leader is lost too
        playground.kill("manager", others[0].number if leader == old else leader)
    elif fault in ("orchd", "network"):
        playground.kill(fault, old)


def fail_over(playground: Playground, number: int) -> None:
    fault = FAULTS[number % len(FAULTS)]
    old = wait_for_lease(playground)
    name = playground.node_layout(old).hostname
    leader = playground.leader()
    with writing(playground, f"round{number}") as acks:
        wait_for(lambda: acks, "the old side to answer", 60)
        if fault == "power":
            playground.power_off(old)
        elif fault in DISK_FAULTS:
            playground.set_disk(old, fault)
        else:
            partition(playground, fault, old, leader)
        count = len(acks)
        wait_for(lambda: sum(ack.node != old for ack in acks) > 10, "the new side to answer", 180)
        playground.recover(90)
        new = wait_for_lease(playground)
    last_old_s = max(ack.at_s for ack in acks if ack.node == old)
    first_new_s = min(ack.at_s for ack in acks if ack.node != old)
    assert last_old_s < first_new_s
    assert {ack.node for ack in acks} == {old, new}
    current, diverged = rows_on(playground, new), rows_on(playground, old)
    assert {ack.row for ack in acks if ack.node == old} <= diverged
    assert {ack.row for ack in acks if ack.node == new} <= current
    cut_off = sum(ack.node == old for ack in acks[count:])
    if fault in PARTITIONS:
        assert cut_off  # otherwise it may not have been the lease that silenced it
    role = "leader" if leader == old else "follower"
    print(f"round {number}, {role}, {fault}: {cut_off} rows after the fault, gap {first_new_s - last_old_s:.1f} s")
    wait_for(lambda: not playground.orch("volume", "rm", "--node", name, VOLUME, ok=False).status, "the removal", 60)


@pytest.mark.guarantee("failover has no split brain")
@pytest.mark.parametrize("rounds", RUNS)
def test_the_old_side_stops_answering_before_the_new_side_starts(tmp_path: Path, busybox: str, rounds: int) -> None:
    """Each acknowledged row is in the current or the diverged copy, even if orchd or the leader is killed."""
    with standby_playground(tmp_path, busybox, managers=3, workers=0, **SHORT_LEASE) as playground:
        playground.orch("cluster", "update", "--dispatcher-heartbeat", "2s")
        playground.deploy("ledger", STACK.replace("PERIOD", "3s"), limit_s=120)
        for number in range(rounds):
            fail_over(playground, number)
