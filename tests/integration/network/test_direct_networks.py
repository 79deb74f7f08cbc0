"""Direct networks: macvlan on a host interface or on a VLAN that orch creates."""

import subprocess
from typing import TYPE_CHECKING

import pytest

from orch_network.errors import Conflict, NetworkError
from orch_network.protocol import DirectSettings, Network, Task, TaskAddress
from support.network.client import NetworkClient
from support.network.netlab import FRONT, addresses, call_echo, require_link_type, resolve, service, task, tool, until

if TYPE_CHECKING:
    from support.network.lab import Lab

LAN = Network("lan", "lan", "192.0.2.0/24", "192.0.2.2", mtu=65535, direct=DirectSettings("macvlan", "out0", "bridge"))
VLAN = Network(
    "vlan", "vlan", "198.51.100.0/24", "198.51.100.1", mtu=65535, direct=DirectSettings("macvlan", "out0.7", "bridge")
)


def links(path: str) -> str:
    return tool(path, "ip", "-o", "link", "show")


def test_tasks_join_the_lan(lab: Lab, net: NetworkClient) -> None:
    """Tasks use their LAN addresses without NAT and can resolve service names."""
    net.network_set(LAN)
    first = net.attach(task("a", "192.0.2.50", LAN))
    net.attach(task("b", "192.0.2.51", LAN))
    net.services_set("lan", [service("web", "", ("a", "192.0.2.50"), ("b", "192.0.2.51"))])
    lab.serve(lab.task_path("b"), "b", 80)
    lab.serve(lab.client_path, "outside", 80)
    assert call_echo(first, "192.0.2.51", 80) == {"name": "b", "client": "192.0.2.50"}
    assert call_echo(first, "192.0.2.2", 80) == {"name": "outside", "client": "192.0.2.50"}
    assert call_echo(lab.client_path, "192.0.2.51", 80) == {"name": "b", "client": "192.0.2.2"}
    assert addresses(resolve(first, "web")) == ["192.0.2.50", "192.0.2.51"]
    assert "default via 192.0.2.2" in tool(first, "ip", "route")


def test_internal_network_has_no_default_route(lab: Lab, net: NetworkClient) -> None:
    """A task on an internal network reaches its LAN neighbours but has no default route."""
    inner = Network(
        "in", "in", "192.0.2.0/24", "192.0.2.2", internal=True, direct=DirectSettings("macvlan", "out0", "bridge")
    )
    net.network_set(inner)
    path = net.attach(Task("a", (TaskAddress("in", "192.0.2.50"),)))
    lab.serve(lab.client_path, "outside", 80)
    assert call_echo(path, "192.0.2.2", 80)["client"] == "192.0.2.50"
    assert "default" not in tool(path, "ip", "route", "show", "table", "all")


def test_task_on_a_direct_and_a_routed_network(lab: Lab, net: NetworkClient) -> None:
    """Each network is reached through its own interface and source address."""
    net.network_set(FRONT)
    net.network_set(LAN)
    both = Task("a", (TaskAddress(FRONT.id, "10.0.1.5"), TaskAddress("lan", "192.0.2.50")), FRONT.id)
    path = net.attach(both)
    net.attach(task("b", "10.0.1.6"))
    lab.serve(lab.task_path("b"), "b", 80)
    lab.serve(lab.client_path, "outside", 80)
    assert call_echo(path, "10.0.1.6", 80)["client"] == "10.0.1.5"
    assert call_echo(path, "192.0.2.2", 80)["client"] == "192.0.2.50"
    assert not net.reconcile()


def test_an_address_is_free_when_its_task_is_detached(lab: Lab, net: NetworkClient) -> None:
    """A new task can use the address even while a process holds the old task's namespace open."""
    net.network_set(LAN)
    old = net.attach(task("a", "192.0.2.50", LAN))
    with subprocess.Popen(["nsenter", f"--net={old}", "--", "sleep", "60"]) as lingering:
        until(lambda: "eth0" in links(f"/proc/{lingering.pid}/ns/net"))
        net.detach("a")
        assert "eth0" not in links(f"/proc/{lingering.pid}/ns/net")
        lingering.kill()
    net.attach(task("b", "192.0.2.50", LAN))
    lab.serve(lab.task_path("b"), "b", 80)
    assert call_echo(lab.client_path, "192.0.2.50", 80)["name"] == "b"


def test_vlan_is_created_and_removed_with_its_network(lab: Lab, net: NetworkClient) -> None:
    """A VLAN interface exists while a network needs it, across restarts. The operator's own VLANs are kept."""
    require_link_type("vlan")
    for words in (
        ["link", "add", "link", "out0", "name", "out0.7", "type", "vlan", "id", "7"],
        ["addr", "add", "198.51.100.1/24", "dev", "out0.7"],
        ["link", "set", "out0.7", "up"],
    ):
        tool(lab.client_path, "ip", *words)
    tool(lab.node_path, "ip", "link", "add", "link", "out0", "name", "out0.8", "type", "vlan", "id", "8")
    net.network_set(VLAN)
    path = net.attach(task("a", "198.51.100.9", VLAN))
    lab.serve(lab.client_path, "outside", 80)
    assert call_echo(path, "198.51.100.1", 80)["client"] == "198.51.100.9"
    lab.kill()
    lab.start()
    again = lab.connect()
    try:
        again.reconcile()
        assert call_echo(path, "198.51.100.1", 80)["client"] == "198.51.100.9"
        tool(lab.node_path, "ip", "link", "delete", "out0.7")
        assert {repair["kind"] for repair in again.reconcile()} == {"task-link"}
        assert call_echo(path, "198.51.100.1", 80)["client"] == "198.51.100.9"
        again.detach("a")
        again.network_remove("vlan")
    finally:
        again.close()
    assert "out0.7" not in links(lab.node_path)
    assert "out0.8" in links(lab.node_path)


def test_missing_parent_interface_is_reported(lab: Lab, net: NetworkClient) -> None:
    """The error names the missing interface, and the failed attach leaves nothing behind."""
    net.network_set(Network("x", "x", "192.0.2.0/24", "192.0.2.2", direct=DirectSettings("macvlan", "no0", "bridge")))
    with pytest.raises(Conflict, match="no interface no0"):
        net.attach(Task("a", (TaskAddress("x", "192.0.2.50"),), "x"))
    assert not net.reconcile()
    with pytest.raises(NetworkError, match="unknown driver"):
        net.network_set(
            Network("y", "y", "192.0.2.0/24", "192.0.2.2", direct=DirectSettings("macvlan", "out0", "fast"))
        )
    assert lab.netd is not None
