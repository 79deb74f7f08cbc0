"""Managers on etcd stay linearizable under the faults that only etcd has.

test_consensus.py has the faults of the managers themselves. ``ORCH_TEST_DATASTORE=etcd`` runs it on etcd.
"""

import os
import random
from collections.abc import Iterator
from pathlib import Path

import pytest

from orch_proto.types_pb2 import OBJECT_KIND_CONFIG
from support.cluster.consensus_faults import EtcdNemesis, Nemesis, ask, run, wait_for_writes
from support.cluster.consensus_workload import acknowledged
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import running_playground
from support.linearizability.history import History
from support.tiers import sampled_in_ci

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]
QUOTA_BYTES = 16 << 20


@pytest.fixture(scope="module")
def trio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    """Three managers on an etcd with a small quota."""
    name, folder = f"faulty-{os.getpid()}", tmp_path_factory.mktemp("faulty")
    playground = Playground(name, unique_subnet(3), folder, managers=3, datastore="etcd", etcd_quota_bytes=QUOTA_BYTES)
    with running_playground(playground):
        yield playground


@pytest.mark.guarantee("etcd works as the datastore")
@pytest.mark.guarantee("only one leader acts")
@pytest.mark.parametrize(
    "fault", sampled_in_ci(EtcdNemesis.TOLERATED, "power_off_both_leaders", "cut_leader_from_etcd")
)
def test_writes_continue_during_a_tolerated_fault(trio: Playground, tmp_path: Path, fault: str) -> None:
    """While etcd has a quorum that a manager reaches, writes succeed and are linearizable."""
    history = History()
    nemesis = EtcdNemesis(
        trio, random.Random(fault), before_repair=lambda: wait_for_writes(history, acknowledged(history) + 11)
    )
    run(trio, getattr(nemesis, fault), fault.replace("_", "-"), tmp_path, history)


@pytest.mark.parametrize("fault", [*EtcdNemesis.OUTAGES, "power_off_everything"])
def test_writes_resume_after_an_outage(trio: Playground, tmp_path: Path, fault: str) -> None:
    """An outage of etcd that outlasts every lease loses no write, and needs no repair of the managers."""
    history = History()

    def disturb() -> None:
        wait_for_writes(history, 11)
        getattr(EtcdNemesis(trio, random.Random(fault), hold_s=8), fault)()
        wait_for_writes(history, acknowledged(history) + 11)

    run(trio, disturb, fault.replace("_", "-"), tmp_path, history)


@pytest.mark.parametrize("fault", ["kill_any", "kill_leader", "kill_all"])
def test_a_full_etcd_loses_nothing(trio: Playground, tmp_path: Path, fault: str) -> None:
    """Writes are refused while another user fills etcd. Managers that restart meanwhile return once there is space."""
    history = History()

    def refusals() -> int:
        return sum(count for reason, count in list(history.refused.items()) if "space" in reason or "full" in reason)

    def disturb() -> None:
        wait_for_writes(history, 11)
        with EtcdNemesis(trio, random.Random(fault)).filled():
            wait_for(refusals, "a write that is refused for lack of space", 60)
            wait_for(lambda: ask(trio, 1, OBJECT_KIND_CONFIG), "a read from a full etcd", 60)
            getattr(Nemesis(trio, random.Random(fault), hold_s=5), fault)()
        wait_for_writes(history, acknowledged(history) + 11)

    run(trio, disturb, f"full-{fault.replace('_', '-')}", tmp_path, history)


def test_a_leader_that_reaches_only_etcd_gives_way(trio: Playground) -> None:
    """The majority of the managers accepts writes again, although the leader could keep renewing its lease."""
    leader = trio.leader()
    first, second = (node for node in (1, 2, 3) if node != leader)
    trio.partition(f"{leader}|{first},{second}")
    try:
        update = ("node", "update", "--label-add", "side=majority", f"node-{first}")
        wait_for(lambda: trio.orch(*update, node=first, ok=False).status == 0, "a write by the majority", 60)
    finally:
        trio.recover()
