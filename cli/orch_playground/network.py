"""Sets up a playground's network: a bridge, a namespace and veth pair per node, and outbound NAT."""

import json
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Final, TextIO

from orch import FailedPrecondition
from orch_playground import partition, tools
from orch_playground.layout import Layout, NodeLayout

if sys.platform != "win32":
    import fcntl

_LINKS: Final = Path("/sys/class/net")
_ROUTES: Final = Path("/proc/net/route")
_FORWARD: Final = Path("/proc/sys/net/ipv4/ip_forward")
#: The names of the bridge, and of its port for the host, inside the switch's network namespace.
BRIDGE: Final = "bridge"
_HOST_PORT: Final = "host"
#: Stops br_netfilter, if loaded, from passing bridged packets through IP rules and connection tracking.
_DISABLE_BRIDGE_NETFILTER: Final = (
    "for f in /proc/sys/net/bridge/bridge-nf-call-*tables; do if [ -e $f ]; then echo 0 > $f; fi; done"
)
#: Records which playgrounds need IP forwarding, and the host's original setting.
_FORWARDING_STATE: Final = Path("/run/orch-playground-forwarding.json")
#: The key in that file for the playgrounds that need forwarding. Playgrounds of earlier versions use it too.
_PLAYGROUNDS_KEY: Final = "users"


def overlapping_route(table: str, subnet: IPv4Network, own_link: str) -> str | None:
    """Returns the first host route that overlaps ``subnet``, as "NETWORK on INTERFACE", or None if there is none.

    ``table`` is the content of /proc/net/route. The default route and the routes on ``own_link`` are ignored.
    """
    for line in table.splitlines()[1:]:
        link, destination, _, _, _, _, _, mask = line.split()[:8]
        length = int(mask, 16).bit_count()
        if length == 0 or link == own_link:
            continue
        # The table uses host byte order, which is little-endian on all supported platforms.
        address = IPv4Address(int(destination, 16).to_bytes(4, "little"))
        network = IPv4Network((address, length))
        if network.overlaps(subnet):
            return f"{network} on {link}"
    return None


def check_free(layout: Layout) -> None:
    """Checks that a new playground's interface name, namespace names and subnet are not in use on the host.

    Raises:
        FailedPrecondition: One of them is in use.
    """
    remedy = "remove it with: orch playground down --name " + layout.name
    if (_LINKS / layout.host_link).exists():
        raise FailedPrecondition(
            f"cannot create interface {layout.host_link}", "it is left over from an earlier playground", remedy
        )
    for namespace in (layout.switch_path, *(node.namespace_path for node in layout.hosts)):
        if namespace.exists():
            raise FailedPrecondition(
                f"cannot create network namespace {namespace.name}",
                "it is left over from an earlier playground",
                remedy,
            )
    clash = overlapping_route(_ROUTES.read_text(encoding="ascii"), layout.subnet, layout.host_link)
    if clash is not None:
        raise FailedPrecondition(
            f"cannot use {layout.subnet} for playground {layout.name}",
            f"this host has a route to {clash}",
            "choose another range with --subnet",
        )


def create_switch(layout: Layout) -> None:
    """Creates the bridge, connects the host to it, and sets up outbound NAT.

    The bridge has its own namespace. This hides node-to-node traffic from the host's firewall, and keeps the partition
    rules off the host.
    """
    tools.run("ip", "netns", "add", layout.switch)
    commands = (
        f"link add {BRIDGE} type bridge mcast_snooping 0",
        f"link set {BRIDGE} up",
        f"link add {_HOST_PORT} type veth peer name {layout.host_link} netns {os.getpid()}",
        f"link set {_HOST_PORT} master {BRIDGE} up",
    )
    tools.run("ip", "-netns", layout.switch, "-batch", "-", stdin="\n".join(commands))
    tools.inside(layout.switch_path, "sh", "-c", _DISABLE_BRIDGE_NETFILTER)
    tools.inside(layout.switch_path, "nft", "-f", "-", stdin=partition.RULES)
    tools.run("ip", "address", "add", f"{layout.gateway}/{layout.subnet.prefixlen}", "dev", layout.host_link)
    tools.run("ip", "link", "set", layout.host_link, "up")
    tools.run("nft", "-f", "-", stdin=_nat_rules(layout))
    _claim_forwarding(layout)
    _change_host_firewall(layout, "--insert")


def create_node(layout: Layout, node: NodeLayout) -> None:
    """Creates a node's namespace and connects it to the switch."""
    tools.run("ip", "netns", "add", node.namespace)
    # Turn forwarding off. The namespace inherits the host's setting, and the node would otherwise assume that it is a
    # router.
    tools.inside(node.namespace_path, "sh", "-c", f"echo 0 > {_FORWARD}")
    commands = (
        "link set lo up",
        f"link add eth0 address {node.hardware_address} type veth peer name {node.port} netns {layout.switch}",
        f"address add {node.address}/{layout.subnet.prefixlen} dev eth0",
        "link set eth0 up",
        f"route add default via {layout.gateway}",
    )
    tools.run("ip", "-netns", node.namespace, "-batch", "-", stdin="\n".join(commands))
    tools.run("ip", "-netns", layout.switch, "link", "set", node.port, "master", BRIDGE, "up")


def unplug(node: NodeLayout) -> None:
    """Takes a node's link down, so that its peers receive no FIN or RST when its sockets close."""
    tools.attempt("ip", "-netns", node.namespace, "link", "set", "eth0", "down")


def remove_node(node: NodeLayout) -> None:
    """Removes a playground node's network namespace and its links. The node's processes must have exited."""
    if node.namespace_path.exists():
        # The kernel destroys namespaces asynchronously. Deleting the link frees the port name immediately.
        tools.attempt("ip", "-netns", node.namespace, "link", "delete", "eth0")
        tools.run("ip", "netns", "delete", node.namespace)


def _nat_rules(layout: Layout) -> str:
    return f"""\
add table ip {layout.table}
delete table ip {layout.table}
table ip {layout.table} {{
  chain postrouting {{
    type nat hook postrouting priority srcnat; policy accept;
    ip saddr {layout.subnet} ip daddr != {layout.subnet} masquerade
  }}
}}
"""


def _forward_rules(layout: Layout) -> str:
    """Returns nftables rules that keep the host from becoming a general router once IP forwarding is enabled.

    They allow forwarding only for playgrounds (orb-*), for an orch node on this host (orn-*), and within a bridge.
    """
    return f"""\
table ip {layout.table} {{
  set bridges {{ type ifname . ifname; flags dynamic, timeout; timeout 1m; }}
  chain forward {{
    type filter hook forward priority filter; policy accept;
    iifname "orb-*" accept
    oifname "orb-*" ct direction reply accept
    iifname "orn-*" accept
    oifname "orn-*" accept
    meta iifkind "bridge" update @bridges {{ iifname . iifname }}
    iifname . oifname @bridges accept
    drop
  }}
}}
"""


def _change_host_firewall(layout: Layout, action: str) -> None:
    """Inserts or deletes the iptables rules that let the nodes connect out, on a host that has Docker or ufw.

    These programs drop forwarded packets in iptables' chain FORWARD, which the playground's own table cannot override.
    """
    has_tools = tools.is_installed("iptables") and tools.is_installed("nft")
    if not has_tools or not tools.attempt("nft", "list", "chain", "ip", "filter", "FORWARD"):
        return
    replies = ("-o", layout.host_link, "-m", "conntrack", "--ctstate", "RELATED,ESTABLISHED")
    for match in (("-i", layout.host_link), replies):
        tools.attempt("iptables", action, "FORWARD", *match, "-j", "ACCEPT")


def remove(layout: Layout) -> None:
    """Removes whatever remains of a playground's network from the host. The nodes' processes must have exited."""
    for node in layout.hosts:
        remove_node(node)
    if (_LINKS / layout.host_link).exists():
        tools.run("ip", "link", "delete", layout.host_link)
    if layout.switch_path.exists():
        tools.run("ip", "netns", "delete", layout.switch)
    _change_host_firewall(layout, "--delete")
    _release_forwarding(layout.name)
    # Adding first makes the removal succeed whether or not the table is there. Without nft there can be no table.
    if tools.is_installed("nft"):
        tools.run("nft", "-f", "-", stdin=f"add table ip {layout.table}\ndelete table ip {layout.table}\n")


@contextmanager
def _forwarding_state() -> Iterator[TextIO]:
    while True:
        with _FORWARDING_STATE.open("a+", encoding="utf-8") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            if _file_is_at(file, _FORWARDING_STATE):
                file.seek(0)
                yield file
                return


def _file_is_at(file: TextIO, path: Path) -> bool:
    """Returns whether ``path`` still refers to the open file. The previous lock holder may have removed it."""
    try:
        return os.path.samestat(os.fstat(file.fileno()), path.stat())
    except FileNotFoundError:
        return False


def _read_state(file: TextIO) -> tuple[str, list[str]]:
    text = file.read()
    if not text:
        return _FORWARD.read_text(encoding="ascii").strip(), []
    content = json.loads(text)
    return str(content["before"]), [str(each) for each in content[_PLAYGROUNDS_KEY]]


def _write_state(file: TextIO, before: str, playgrounds: list[str]) -> None:
    file.seek(0)
    file.truncate()
    if playgrounds:
        json.dump({"before": before, _PLAYGROUNDS_KEY: playgrounds}, file)
    else:
        _FORWARDING_STATE.unlink()


def _claim_forwarding(layout: Layout) -> None:
    with _forwarding_state() as file:
        before, playgrounds = _read_state(file)
        _write_state(file, before, sorted({*playgrounds, layout.name}))
        if before == "0":
            # The host did not forward before, and must not become a router for its other networks.
            tools.run("nft", "-f", "-", stdin=_forward_rules(layout))
        _FORWARD.write_text("1", encoding="ascii")


def _release_forwarding(name: str) -> None:
    if not _FORWARDING_STATE.exists():
        return
    with _forwarding_state() as file:
        before, playgrounds = _read_state(file)
        existed = name in playgrounds
        playgrounds = [each for each in playgrounds if each != name]
        _write_state(file, before, playgrounds)
        if existed and not playgrounds:
            _FORWARD.write_text(before, encoding="ascii")
