"""The MTU of a network that is in use."""

from typing import TYPE_CHECKING

from msgspec.structs import replace

from support.network.client import NetworkClient
from support.network.netlab import BACK, FRONT, call_echo, task, tool

if TYPE_CHECKING:
    from support.network.lab import Lab


def mtus(path: str, *names: str) -> set[str]:
    """Returns the MTUs of the links with the given name prefixes."""
    lines = [line.split() for line in tool(path, "ip", "-o", "link", "show").splitlines()]
    return {words[words.index("mtu") + 1] for words in lines if words[1].startswith(names)}


def test_mtu_changes_while_tasks_run(lab: Lab, net: NetworkClient) -> None:
    """Raising or lowering the MTU updates all of the network's links, keeps tasks reachable and affects no others."""
    wide = replace(FRONT, vni=4099, underlay=lab.NODE_ADDRESS)
    net.network_set(wide)
    net.network_set(BACK)
    path, other = net.attach(task("a", "10.0.1.5")), net.attach(task("b", "10.0.2.5", BACK))
    net.attach(task("c", "10.0.1.6"))
    lab.serve(lab.task_path("c"), "c", 80)
    for mtu in (1300, 1400):
        net.network_set(replace(wide, mtu=mtu))
        assert mtus(path, "eth") == {str(mtu)}
        assert mtus(lab.router_path(FRONT.id), "t-", "up0", "vx0") == {str(mtu)}
        assert mtus(lab.node_path, "orn-") == {str(mtu), str(BACK.mtu)}
        assert mtus(other, "eth") == {str(BACK.mtu)}
        assert call_echo(path, "10.0.1.6", 80)["name"] == "c"
        assert not net.reconcile()


def test_manual_mtu_change_is_repaired(lab: Lab, net: NetworkClient) -> None:
    """Reconciliation restores the MTU in the router and in the task."""
    net.network_set(FRONT)
    path = net.attach(task("a", "10.0.1.5"))
    tool(path, "ip", "link", "set", "eth0", "mtu", "1000")
    tool(lab.router_path(FRONT.id), "ip", "link", "set", "up0", "mtu", "1000")
    assert {repair["kind"] for repair in net.reconcile()} == {"task-mtu", "router-mtu"}
    assert mtus(path, "eth") == mtus(lab.router_path(FRONT.id), "up0") == {str(FRONT.mtu)}
