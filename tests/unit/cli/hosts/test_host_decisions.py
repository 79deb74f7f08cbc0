"""Which hosts `orch node add` refuses, and the order and refusals of `orch node upgrade`."""

import asyncio
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from orch_cli.errors import CliError
from orch_cli.hosts import decisions
from orch_cli.hosts.facts import HostFacts
from orch_cli.hosts.shell import root_shell, ssh_command
from orch_model.compatibility import PREVIOUS_RELEASE, is_newer
from orch_model.host_check import Finding
from orch_proto.control_pb2 import ClusterInfoResponse
from orch_proto.daemon_pb2 import NodeInfoResponse
from orch_proto.objects_pb2 import NODE_STATE_DOWN, NODE_STATE_READY, Node
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER
from orch_support.errors import ExplainedError

OLD, NEW = "0.9.0", "0.10.0"
OLD_SYSTEM = Finding("distribution", "Ubuntu 22.04 is not supported", "upgrade the host")
BARE = HostFacts("fresh", "debian", "12", free_bytes=10**10, manager="10.0.0.1:2377")


def node(name: str, version: str = OLD, *, is_down: bool = False) -> Node:
    """Names that start with m are managers."""
    result = Node(id=f"id-{name}", role=NODE_ROLE_MANAGER if name[0] == "m" else NODE_ROLE_WORKER)
    result.description.hostname, result.description.engine.version = name, version
    result.status.state = NODE_STATE_DOWN if is_down else NODE_STATE_READY
    return result


def cluster(*nodes: Node) -> ClusterInfoResponse:
    """The leader is m1."""
    info = ClusterInfoResponse(leader_node_id="id-m1")
    for each in filter(decisions.is_manager, nodes):
        info.members.add(node_id=each.id, reachable=each.status.state == NODE_STATE_READY)
    info.tolerates = max(0, sum(member.reachable for member in info.members) - len(info.members) // 2 - 1)
    return info


def joining(**changes: Any) -> str:
    refusals = decisions.joining_refusals(replace(BARE, **changes), NEW, "ours", [node("m1"), node("w1")])
    return "; ".join(each.why for each in refusals)


def order(*nodes: Node, own_id: str = "") -> list[str]:
    return [each.description.hostname for each in decisions.upgrade_order(nodes, cluster(*nodes), NEW, own_id)]


def upgrading(*nodes: Node, skip_down: bool = False, force: bool = False) -> str:
    refusals = decisions.upgrade_refusals(nodes, cluster(*nodes), NEW, skip_down=skip_down, force=force)
    return "; ".join(each.why for each in refusals)


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"distribution": "ubuntu", "release": "24.04"},
        {"findings": (Finding("selinux", "SELinux is enforcing", "", is_note=True),)},
        {"distribution": "raspbian", "like": ("debian",)},
        {"architecture": "arm64"},
        {"has_systemd": False, "free_bytes": 0, "daemon": NodeInfoResponse(version=NEW)},
        {"hostname": "w1", "has_membership": True, "daemon": NodeInfoResponse(cluster_id="ours", node_id="id-w1")},
    ],
)
def test_suitable_hosts_are_accepted(changes: dict[str, Any]) -> None:
    """That includes hosts that an earlier run has installed or joined."""
    assert joining(**changes) == ""


@pytest.mark.parametrize(
    ("changes", "cause"),
    [
        ({"findings": (OLD_SYSTEM,)}, "Ubuntu 22.04"),
        ({"distribution": "alpine"}, "it runs alpine"),
        ({"architecture": "armhf"}, "armhf"),
        ({"has_systemd": False}, "systemd"),
        ({"kernel_lacks": ("vxlan",)}, "lacks vxlan"),
        ({"free_bytes": 10**8}, "/opt has only"),
        ({"clock_offset_s": 600}, "by 600 s"),
        ({"hostname": "W1"}, "belongs to node id-w1"),
        ({"manager": ""}, "cannot connect to a manager"),
        ({"installed": "0.11.0"}, "newer than 0.10.0"),
        ({"has_membership": True}, "orchd is not running"),
        ({"daemon": NodeInfoResponse(cluster_id="theirs", node_id="id-w1")}, "another cluster"),
        ({"daemon": NodeInfoResponse(cluster_id="ours", node_id="id-gone")}, "was removed"),
        ({"daemon": NodeInfoResponse(cluster_id="ours", node_id="id-w1")}, "has the identity of node w1"),
    ],
)
def test_an_unsuitable_host_is_refused_with_its_cause(changes: dict[str, Any], cause: str) -> None:
    """Each check has its own message."""
    assert cause in joining(**changes)


def test_a_new_cluster_refuses_its_hosts_before_any_is_changed() -> None:
    """The hosts of an interrupted run are accepted, so that the command can be repeated."""

    def founding(*hosts: HostFacts) -> list[str]:
        return ["; ".join(each.why for each in decisions.founding_refusals(facts, NEW, hosts)) for facts in hosts]

    def member(name: str, cluster_id: str, version: str = NEW) -> HostFacts:
        return replace(BARE, hostname=name, daemon=NodeInfoResponse(cluster_id=cluster_id, version=version))

    assert founding(member("a", "ours"), member("b", "ours"), replace(BARE, manager="")) == ["", "", ""]
    assert founding(BARE, member("b", "theirs")) == ["", "it is in another cluster (theirs)"]
    assert founding(member("a", "ours", OLD)) == [f"it is in a cluster already, with orch {OLD}"]
    assert founding(BARE, replace(BARE, hostname="b", findings=(OLD_SYSTEM,))) == ["", OLD_SYSTEM.why]
    assert all("is called" in why for why in founding(BARE, replace(BARE, hostname="FRESH")))


def test_advice_quotes_the_name_that_a_host_reports() -> None:
    """The host could otherwise run a command on the administrator's machine."""
    facts = replace(BARE, hostname="$(id)", daemon=NodeInfoResponse(cluster_id="ours", node_id="id-w1"))
    refusals = decisions.joining_refusals(facts, NEW, "ours", [node("w1")])
    assert any("--hostname '$(id)' w1" in each.advice for each in refusals)


def test_a_node_on_an_unfit_host_can_still_be_upgraded() -> None:
    """Otherwise one old host would hold up the upgrade of the whole cluster."""
    assert list(decisions.installation_refusals(replace(BARE, installed=OLD, findings=(OLD_SYSTEM,)), NEW)) == []


def test_managers_go_before_workers_and_the_leader_last_of_them() -> None:
    """Nodes that have this or a newer version are left alone, so a repetition resumes."""
    nodes = node("w10"), node("w2"), node("m1"), node("m2"), node("m3"), node("w3", NEW), node("w4", "1.0.0")
    assert order(*nodes) == ["m2", "m3", "m1", "w2", "w10"]
    assert order(*nodes, own_id="id-m1") == ["m1", "m2", "m3", "w2", "w10"]
    assert order(*nodes, own_id="id-w10") == ["m2", "m3", "m1", "w10", "w2"]


def test_a_node_that_is_down_stops_the_upgrade_unless_it_is_skipped() -> None:
    """That holds for a node that has been upgraded already, which may be down because of it."""
    for version in (OLD, NEW):
        nodes = node("m1"), node("w1", version, is_down=True), node("w2")
        assert "w1 is not ready: it is down" in upgrading(*nodes, force=True)
        assert upgrading(*nodes, skip_down=True) == ""
        assert order(*nodes) == ["m1", "w2"]


def test_a_manager_that_has_stopped_at_the_new_schema_is_upgraded_without_options() -> None:
    """Its restart costs no quorum. Under an old leader, the same manager is missing for another reason."""
    nodes = node("m1", NEW), node("m2", NEW), node("m3"), node("w1")
    info = cluster(*nodes)
    info.members[2].reachable, info.tolerates = False, 0
    assert not decisions.restarting_managers(nodes, info)
    assert not list(decisions.upgrade_refusals(nodes, info, NEW, skip_down=False, force=False))
    assert decisions.upgrade_order(nodes, info, NEW) == [nodes[2], nodes[3]]
    nodes[0].description.engine.version = OLD
    assert decisions.restarting_managers(nodes, info) == [nodes[2]]
    not_ready, no_quorum = decisions.upgrade_refusals(nodes, info, NEW, skip_down=False, force=False)
    assert "m3 is not ready" in not_ready.why
    assert "no quorum" in no_quorum.why


def test_a_node_from_before_the_previous_release_stops_the_upgrade() -> None:
    """No option overrides that. A node that has never connected has no version."""
    nodes = node("m1"), node("w1", "0.2.0", is_down=True), node("w2", "", is_down=True), node("w3", PREVIOUS_RELEASE)
    (refusal,) = decisions.upgrade_refusals(nodes, cluster(*nodes), NEW, skip_down=True, force=True)
    assert refusal.why.endswith(f"older than {PREVIOUS_RELEASE}: w1 (0.2.0)")
    assert all(step in refusal.advice for step in ("uninstall.sh", f"install orch {NEW}", "orch-activate"))


def test_a_manager_counts_only_while_it_votes() -> None:
    """Its agent can be ready while its manager is locked or catching up."""
    info = cluster(manager := node("m1"))
    assert not decisions.unhealthy_reason(manager, info)
    info.members[0].learner = True
    assert decisions.unhealthy_reason(manager, info)
    info.members[0].learner = info.members[0].reachable = False
    assert decisions.unhealthy_reason(manager, info)


def test_the_quorum_is_interrupted_only_on_request() -> None:
    """A single manager has no choice, and workers do not affect the quorum."""
    degraded = node("m1"), node("m2"), node("m3", is_down=True)
    assert "no quorum" in upgrading(*degraded, skip_down=True)
    assert "no quorum" in upgrading(node("m1"), node("m2"))
    assert upgrading(*degraded, skip_down=True, force=True) == ""
    assert upgrading(node("m1"), node("m2"), node("m3")) == ""
    assert upgrading(node("m1"), node("w1")) == ""
    assert upgrading(node("m1", NEW), node("m2", NEW), node("w1")) == ""


def test_a_restart_that_outlasts_the_heartbeats_stops_the_upgrade() -> None:
    """The remaining nodes would lose their tasks too."""
    before, after = node("w1"), node("w1", NEW)
    assert not list(decisions.restart_refusals(before, after))
    after.status.since_unix_ms += 60_000
    assert "w1 was down" in next(decisions.restart_refusals(before, after)).why


def test_an_older_command_refuses_a_newer_cluster() -> None:
    """A worker cannot block upgrades by claiming a newer version."""
    assert "newer" in upgrading(node("m1", "1.0.0"), node("w1"))
    assert upgrading(node("m1"), node("w1", "9" * 5000)) == ""


def test_versions_are_ordered_as_pip_orders_them() -> None:
    """A release candidate must not replace its release."""
    versions = ["0.9.0", "0.10.0.dev3", "0.10.0a2", "0.10.0rc2", "0.10.0rc10", "0.10.0", "0.10.0.post1", "0.10.1rc1"]
    for older, newer in pairwise(versions):
        assert is_newer(newer, older)
        assert not is_newer(older, newer)


@pytest.mark.parametrize(
    ("server", "error"),
    [
        ("echo Your password has expired.; exit 1", "cannot log in to host"),
        ("PATH=/nonexistent exec /bin/sh", "cannot become root on host"),
    ],
)
def test_a_failed_login_is_told_from_a_failed_sudo(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, server: str, error: str
) -> None:
    """A server may accept the key and still start no shell."""
    (tmp_path / "ssh").write_text(f"#!/bin/sh\n{server}")
    (tmp_path / "ssh").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))

    async def log_in() -> None:
        async with root_shell("host"):
            pass

    with pytest.raises(CliError, match=error):
        asyncio.run(log_in())


def test_only_an_administrator_chooses_where_ssh_goes() -> None:
    """Nothing that a node reports is a destination, and a host cannot take over another node's destination."""
    worker, manager = node("w1"), node("m1")
    worker.status.address = worker.description.data_path_address = "10.0.0.9"
    worker.description.engine.labels[decisions.SSH_LABEL] = "root@elsewhere"
    with pytest.raises(CliError, match="no ssh destination is known for w1"):
        decisions.ssh_destinations([worker], {})
    assert decisions.may_record_destination(worker, adds_managers=False)
    assert not decisions.may_record_destination(manager, adds_managers=False)
    assert decisions.may_record_destination(manager, adds_managers=True)
    worker.spec.annotations.labels[decisions.SSH_LABEL] = "admin@w1"
    assert not decisions.may_record_destination(worker, adds_managers=True)
    assert decisions.ssh_destinations([worker], {}) == {"id-w1": "admin@w1"}
    assert decisions.ssh_destinations([worker], {"id-w1": "me@w1"}) == {"id-w1": "me@w1"}


@pytest.mark.parametrize("text", ["", "-oProxyCommand=id", "a@-b", "-l@b", "a b", "$(id)", "a;b", "a\n", "a/path"])
def test_a_destination_cannot_carry_options(text: str) -> None:
    """Nor anything that the shell of a ProxyCommand would interpret."""
    with pytest.raises(ExplainedError):
        ssh_command(text)


def test_ssh_keeps_the_users_settings_but_not_the_agent() -> None:
    """Host keys are checked as the user has configured it."""
    command = ssh_command("admin@[2001:db8::1]:2222")
    assert command[-5:] == ["-ladmin", "-p2222", "--", "2001:db8::1", "sh"]
    assert {"-a", "-k"} <= set(command)
    assert not [word for word in command if "Host" in word or word.startswith("-F")]


def test_a_host_can_take_the_place_that_is_kept_for_it() -> None:
    """The advice to remove that node by force would lose its volumes."""
    kept = node("fresh", is_down=True)
    kept.awaits_rejoin = True
    assert not list(decisions.joining_refusals(BARE, NEW, "ours", [node("m1"), kept]))
