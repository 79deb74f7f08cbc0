"""A playground runs a cluster on etcd, and treats the members of etcd like nodes."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support import leaks
from support.cluster.playground_driver import Playground, task_processes, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("etcd works as the datastore")]

STACK = """\
services:
  web:
    image: test:1
    stop_signal: KILL
    environment: {PASSWORD: swordfish}
    deploy: {replicas: 2}
"""


def test_a_cluster_runs_on_etcd(tmp_path: Path, busybox: str) -> None:
    """One of two managers continues without the other and without a member of etcd, which stores no clear text."""
    playground = Playground(f"etcd-{os.getpid()}", unique_subnet(6), tmp_path, managers=2, datastore="etcd")
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        playground.deploy("app", STACK)
        before, leader = task_processes(playground.running()), playground.leader()
        playground.power_off(next(name for name in ("etcd1", "etcd2") if name != playground.etcd_leader()))
        playground.playground("kill", str(leader), "--part", "orchd")
        wait_for(lambda: playground.leader() != leader, "another leader")
        playground.orch("secret", "create", "token", "-", stdin="swordfish", node=3 - leader)
        assert task_processes(playground.running()) == before
        stored = playground.etcdctl("get", "--prefix", "/orch/", member=playground.etcd_leader()).stdout
        assert stored
        assert "swordfish" not in stored
        assert "PRIVATE KEY" not in stored


@pytest.fixture(scope="module")
def beside(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Playground]:
    """A cluster on the embedded datastore, with an unused etcd next to it."""
    folder = tmp_path_factory.mktemp("beside")
    playground = Playground(f"beside-{os.getpid()}", unique_subnet(6), folder, datastore="embedded", with_etcd=True)
    with running_playground(playground):
        yield playground


def member_row(playground: Playground, member: str) -> str:
    """Returns a member's row of `orch playground status`."""
    return next(row for row in playground.playground("status").stdout.splitlines() if row.startswith(member))


def test_etcdctl_works_on_the_host_and_on_nodes(beside: Playground) -> None:
    """`env` and `exec` set all that etcdctl needs. A client without the certificate is refused."""
    variables = beside.playground("env").stdout
    subprocess.run(["sh", "-ec", f"{variables}etcdctl put greeting hello"], check=True)
    assert beside.run_on(1, "etcdctl", "get", "greeting", "--print-value-only").stdout == "hello\n"
    anonymous = f"{variables}unset ETCDCTL_CERT ETCDCTL_KEY; etcdctl --command-timeout 1s get greeting"
    assert subprocess.run(["sh", "-ec", anonymous], check=False).returncode
    assert not beside.etcdctl("get", "--prefix", "/orch/").stdout


def test_members_fail_like_nodes(beside: Playground) -> None:
    """A member can be cut off, frozen, killed and powered off. `status` shows it, and no write is lost."""
    beside.etcdctl("put", "kept", "yes")
    beside.partition("etcd1|etcd2,etcd3")
    wait_for(lambda: "no quorum" in member_row(beside, "etcd1"), "a member without a quorum")
    assert member_row(beside, "etcd1").endswith("cut off from etcd2, etcd3")
    beside.heal()
    beside.freeze("etcd2")
    assert "stopped" in member_row(beside, "etcd2")
    beside.thaw("etcd2")
    assert "no such process" in beside.playground("kill", "etcd1", "--part", "orchd", ok=False).stderr
    beside.playground("kill", "etcd1", "--part", "etcd")
    assert "not running" in member_row(beside, "etcd1")
    beside.power_off("etcd2")
    beside.playground("kill", "etcd3", "--signal", "TERM")
    assert "off" in member_row(beside, "etcd3")
    beside.start()
    assert "leader" in member_row(beside, beside.etcd_leader())
    wait_for(lambda: beside.etcdctl("get", "kept", ok=False).stdout == "kept\nyes\n", "the value")


def test_down_removes_etcd_without_the_record(tmp_path: Path) -> None:
    """`down` finds the members by name if the playground's record is lost."""
    playground = Playground(f"lost-{os.getpid()}", unique_subnet(1), tmp_path, with_etcd=True)
    before = leaks.host(playground.layout)
    playground.up("--no-cluster")
    playground.layout.record.unlink()
    playground.down()
    assert not leaks.settled_difference(before, lambda: leaks.host(playground.layout))
