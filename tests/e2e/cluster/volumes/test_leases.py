"""A volume with `failover` comes back automatically, and planned work on the managers does not silence it."""

import os
import time
from pathlib import Path

import pytest

from support.cluster.ledger import SHORT_LEASE, STACK, add_row, listed_copies, wait_for_lease, writing
from support.cluster.playground_driver import Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.cluster.standbys import SHORT_DEFAULTS, install_with_defaults, standby_playground


def keeps_answering(playground: Playground, node: int) -> None:
    """Fails unless the task answers until well after a lease would have ended."""
    until_s = time.monotonic() + 2 * SHORT_LEASE["LEASE_MS"] / 1000
    with writing(playground, "kept") as acks:
        wait_for(lambda: any(ack.at_s > until_s for ack in acks), "a late answer", 60)
    assert {ack.node for ack in acks} == {node}


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param("dead", marks=pytest.mark.slow),
        pytest.param("read-only", marks=pytest.mark.long),
        pytest.param("hang", marks=pytest.mark.long),
    ],
)
def test_a_failed_disk_needs_no_command(tmp_path: Path, busybox: str, fault: str) -> None:
    """The state directory is on the same disk. The node keeps its session, and the commands name the disk."""
    with standby_playground(tmp_path, busybox, managers=3, workers=0, POOL_HANG_MS=10_000, **SHORT_LEASE) as playground:
        playground.deploy("ledger", STACK.replace("PERIOD", "3s"), limit_s=120)
        old = wait_for_lease(playground)
        host = playground.node_layout(old)
        with writing(playground, "row") as acks:
            wait_for(lambda: acks, "an answer")
            playground.set_disk(old, fault)
            failed_s = time.monotonic()
            new = wait_for(lambda: [ack for ack in acks if ack.node != old], "the standby to answer", 90)[0]
        print(f"answered {new.at_s - failed_s:.0f} s after the fault")
        assert max(ack.at_s for ack in acks if ack.node == old) < new.at_s
        for command in (["status"], ["node", "ls"], ["volume", "ls"]):
            result = playground.orch(*command, ok=False, node=new.node)
            assert f"the btrfs pool {host.state_dir}/volumes/.pool" in result.stdout + result.stderr
        assert playground.info().nodes_by_state["unhealthy"] == 1
        assert not any("node.down" in node.log_file.read_text() for node in playground.nodes)
        # The manager shares this log, and may die in any way on such a disk. orchd must log no traceback.
        assert "/orch_agent/" not in host.log_file.read_text()


@pytest.mark.long
def test_a_power_cut_needs_no_command(tmp_path: Path, busybox: str) -> None:
    """With the real lease, and the leader on the same node. The status then states the time of the data."""
    with standby_playground(tmp_path, busybox, managers=3, workers=0) as playground:
        result = playground.deploy("ledger", STACK.replace("PERIOD", "5s"), limit_s=120)
        assert "stop answering" in result.stdout + result.stderr
        old = wait_for_lease(playground, 150)
        if (leader := playground.leader()) != old:
            playground.orch("volume", "move", "ledger_data", playground.node_layout(leader).hostname, limit_s=120)
            old = wait_for_lease(playground, 150)
        with writing(playground, "row") as acks:
            wait_for(lambda: acks, "an answer")
            playground.power_off(old)
            cut_s = time.monotonic()
            new = wait_for(lambda: [ack for ack in acks if ack.node != old], "the standby to answer", 300)[0]
        print(f"answered {new.at_s - cut_s:.0f} s after the power cut")
        wait_for(lambda: "data as of" in playground.orch("status", ok=False, node=new.node).stdout, "the time", 60)
        playground.recover(90)


@pytest.mark.long
def test_only_the_loss_of_the_quorum_ends_a_lease(tmp_path: Path, busybox: str) -> None:
    """The same task answers again afterwards, although its health check has failed meanwhile."""
    with standby_playground(tmp_path, busybox, managers=3, workers=1, **SHORT_LEASE) as playground:
        stack = STACK.replace("PERIOD", "3s")
        playground.deploy("ledger", stack, limit_s=120)
        node = wait_for_lease(playground)
        name = playground.node_layout(node).hostname
        (task,) = playground.running("ledger_db")
        first, second = [number for number in (1, 2, 3) if number != node][:2]

        playground.playground("kill", name, "--part", "orchd", "--signal", "TERM")
        keeps_answering(playground, node)
        playground.recover(90)
        assert wait_for_lease(playground) == node

        if playground.leader() == first:  # The nodes would still be waiting for the silent leader in the next step.
            first, second = second, first
        playground.power_off(first)  # as in `orch node upgrade --force`
        wait_for(lambda: not playground.info().tolerates, "the leader to miss a manager", 60)
        playground.playground("kill", playground.node_layout(second).hostname, "--part", "orchd", "--signal", "TERM")
        keeps_answering(playground, node)
        playground.recover(90)
        assert wait_for_lease(playground) == node

        for manager in (first, second):
            playground.freeze(manager, "manager")
        wait_for(lambda: "lease.ended" in playground.node_layout(node).log_file.read_text(), "the lease to end", 60)
        for number in range(5):
            assert not add_row(playground, node, f"fenced{number}")
        survivor = 6 - first - second
        assert "stop answering" in playground.orch("status", ok=False, node=survivor).stdout
        assert "stop answering" in playground.orch("--stale", "ps", node=survivor).stderr
        playground.recover(90)
        wait_for(lambda: add_row(playground, node, "again"), "an answer", 60)
        assert [each.id for each in playground.running("ledger_db")] == [task.id]

        playground.deploy("ledger", stack.replace(", failover: {max_loss: 5m}", ", failover: off"))
        wait_for(lambda: not any(copy.is_leased for copy in listed_copies(playground)), "the lease to go")
        wait_for(lambda: not list(playground.node_layout(node).state_dir.glob("volumes/.leased/*")), "the mark to go")


@pytest.mark.long
def test_a_lease_comes_back_after_a_migration_and_ends_on_etcd(tmp_path: Path, busybox: str) -> None:
    """The other datastore renews it, and a leader that is cut off from etcd does not."""
    playground = Playground(
        f"leases-{os.getpid()}", unique_subnet(5), tmp_path, 3, datastore="embedded", with_etcd=True
    )
    playground.program = install_with_defaults(**SHORT_DEFAULTS | SHORT_LEASE)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.deploy("ledger", STACK.replace("PERIOD", "3s"), limit_s=120)
        old = wait_for_lease(playground)
        log = playground.node_layout(old).log_file
        playground.orch("cluster", "migrate", *playground.datastore_options, limit_s=120)
        assert wait_for_lease(playground) == old
        assert "lease.lifted" in log.read_text()
        with writing(playground, "row") as acks:
            wait_for(lambda: acks, "an answer")
            playground.partition(playground.node_layout(old).hostname)
            wait_for(lambda: sum(ack.node != old for ack in acks) > 10, "the standby to answer", 120)
        assert max(ack.at_s for ack in acks if ack.node == old) < min(ack.at_s for ack in acks if ack.node != old)
        playground.recover(90)
