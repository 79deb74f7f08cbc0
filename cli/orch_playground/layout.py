"""A playground's names, paths and addresses. They are deterministic, so `down` can clean up after a crash."""

import os
import re
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path
from typing import Final

from orch import InvalidArgument, NotFound
from orch_proto import defaults
from orch_support import playgrounds

DEFAULT_NAME: Final = "playground"
NAME_VARIABLE: Final = "ORCH_PLAYGROUND"
#: Near the end of Docker's 172.x address pools, so rarely in use. Overlaps are rejected.
DEFAULT_SUBNET: Final = IPv4Network("172.31.250.0/24")
#: The offset of the nodes' addresses in the subnet: node N, counting from 1, gets the address at this offset plus N.
_FIRST_NODE_OFFSET: Final = 10
#: The offset of the etcd members' addresses in the subnet. They directly follow the host's address.
_FIRST_ETCD_OFFSET: Final = 1
_ETCD_MEMBERS: Final = 3
#: Keeps socket paths such as "/run/orch-NAME/node-100/manager.sock" within the 108-byte limit for Unix sockets.
_NAME_PATTERN: Final = re.compile(r"[a-z][a-z0-9-]{0,19}")
_SMALLEST_PREFIX: Final = 26


def selected_name() -> str:
    """Returns the name of the playground that commands use without ``--name``."""
    return os.environ.get(NAME_VARIABLE) or DEFAULT_NAME


def check_room(subnet: IPv4Network, node_count: int) -> None:
    """Raises `InvalidArgument` if a subnet is too small for that many nodes."""
    room = subnet.num_addresses // 4
    if node_count > room:
        raise InvalidArgument(
            f"cannot start {node_count} nodes", f"{subnet} has room for {room}", "use --subnet with orch playground up"
        )


@dataclass(frozen=True)
class NodeLayout:
    """The names, paths and IP address of one simulated host in a playground: a node or an etcd member."""

    number: int
    hostname: str
    address: IPv4Address
    namespace: str
    port: str
    state_dir: Path
    run_dir: Path
    cgroup_parent: str
    is_etcd: bool

    @property
    def daemon_name(self) -> str:
        """The name of the executable that the node starts when it is powered on: "orchd" or "etcd"."""
        return "etcd" if self.is_etcd else "orchd"

    @property
    def hardware_address(self) -> str:
        """The node's locally administered MAC address, which is stable across power failures."""
        return "02:42:" + self.address.packed.hex(":")

    @property
    def daemon_file(self) -> Path:
        """The file that holds the daemon's PID and start time."""
        return self.run_dir.with_suffix(".daemon")

    @property
    def images(self) -> Path:
        """The node's image store, or a symlink to the shared one."""
        return self.state_dir / "images"

    @property
    def disk_image(self) -> Path:
        """The ext4 image file for the node's state directory. It does not exist if the node uses a plain directory."""
        return self.state_dir.with_suffix(".disk")

    @property
    def disk_state_file(self) -> Path:
        """The file that names the fault of the node's disk. It exists only while the disk has a fault."""
        return self.run_dir / "playground-disk"

    @property
    def log_file(self) -> Path:
        """The path of the log file of the node's daemon."""
        return self.state_dir / f"{self.daemon_name}.log"

    @property
    def daemon_socket(self) -> Path:
        """The path of the Unix socket on which the node's orchd serves its API."""
        return self.run_dir / "orchd.sock"

    @property
    def docker_socket(self) -> Path:
        """The path of the Unix socket on which the node serves the Docker Engine API."""
        return self.run_dir / "docker.sock"

    @property
    def manager_socket(self) -> Path:
        """The path of the Unix socket on which the node's manager serves its API."""
        return self.run_dir / "manager.sock"

    @property
    def namespace_path(self) -> Path:
        """The path of the node's network namespace."""
        return NAMESPACES / self.namespace

    @property
    def metrics_address(self) -> str:
        """The HOST:PORT at which the node serves its metrics, if the playground exposes metrics."""
        return f"{self.address}:{defaults.NODE_METRICS_PORT}"

    @property
    def manager_metrics_address(self) -> str:
        """The HOST:PORT at which the node's manager serves its metrics, if the playground exposes metrics."""
        return f"{self.address}:{defaults.MANAGER_METRICS_PORT}"


NAMESPACES: Final = Path("/run/netns")


@dataclass(frozen=True)
class Layout:
    """The names, paths and addresses of a playground.

    Args:
        name: The playground's name, from which paths, links and cgroups are derived.
        subnet: The nodes' subnet. The host takes its first address.
        node_count: The number of nodes.
        has_etcd: Whether members of etcd run next to the nodes.
    """

    name: str
    subnet: IPv4Network
    node_count: int
    has_etcd: bool = False

    def __post_init__(self) -> None:
        if not _NAME_PATTERN.fullmatch(self.name):
            raise InvalidArgument(
                f"cannot use {self.name!r} as the name of a playground",
                "it becomes part of paths and interface names",
                "use at most 20 lowercase letters, digits and hyphens, starting with a letter",
            )
        if self.subnet.prefixlen > _SMALLEST_PREFIX:
            raise InvalidArgument(
                f"cannot use {self.subnet} for a playground",
                "it has too few addresses",
                f"use a /{_SMALLEST_PREFIX} or larger",
            )

    @property
    def run_root(self) -> Path:
        """The directory, on a tmpfs, that contains the playground's sockets and runtime state."""
        return playgrounds.run_root(self.name)

    @property
    def state_root(self) -> Path:
        """The directory with the playground's persistent files: images, logs, the cluster's state and the record."""
        return Path(f"/var/lib/orch-{self.name}")

    @property
    def record(self) -> Path:
        """The JSON file with the playground's options. It is the first thing created, and the last removed."""
        return self.state_root / "playground.json"

    @property
    def images(self) -> Path:
        """The directory of the image store that the playground's nodes can share."""
        return self.state_root / "images"

    @property
    def etcd_certificates(self) -> Path:
        """The directory with the TLS certificates and keys of the playground's etcd and its clients."""
        return self.state_root / "etcd-tls"

    @property
    def scrape_file(self) -> Path:
        """The Prometheus configuration file for scraping the playground, which is written if metrics are exposed."""
        return self.state_root / "prometheus.yml"

    @property
    def faults_file(self) -> Path:
        """The file that lists the active partitions and delays."""
        return self.run_root / "faults.json"

    @property
    def cgroup_root(self) -> str:
        """The parent cgroup of all nodes, relative to each hierarchy's root."""
        return f"/orch-{self.name}"

    @property
    def host_link(self) -> str:
        """The name of the host's end of the veth pair that connects the host to the playground's bridge."""
        return playgrounds.host_link(self.name)

    @property
    def switch(self) -> str:
        """The name of the network namespace that contains the bridge between the playground's nodes."""
        return f"orch-{self.name}-switch"

    @property
    def switch_path(self) -> Path:
        """The path of the switch's network namespace."""
        return NAMESPACES / self.switch

    @property
    def table(self) -> str:
        """The name of the host's nftables table that masquerades the nodes' outbound traffic."""
        return f"orch_playground_{self.name.replace('-', '_')}"

    @property
    def gateway(self) -> IPv4Address:
        """The host's IP address on the playground's bridge, which is the nodes' default gateway."""
        return self.subnet[1]

    @property
    def nodes(self) -> tuple[NodeLayout, ...]:
        """The layouts of the playground's nodes, in order of their numbers."""
        return tuple(self._host(number, is_etcd=False) for number in range(1, self.node_count + 1))

    @property
    def etcd_members(self) -> tuple[NodeLayout, ...]:
        """The layouts of the playground's etcd members, in order. Empty if the playground has no etcd."""
        if not self.has_etcd:
            return ()
        return tuple(self._host(number, is_etcd=True) for number in range(1, _ETCD_MEMBERS + 1))

    @property
    def hosts(self) -> tuple[NodeLayout, ...]:
        """The layouts of all simulated hosts in the playground: first the nodes, then the etcd members."""
        return self.nodes + self.etcd_members

    def _host(self, number: int, *, is_etcd: bool) -> NodeLayout:
        hostname = f"etcd{number}" if is_etcd else f"node-{number}"
        return NodeLayout(
            number=number,
            hostname=hostname,
            address=self.subnet[(_FIRST_ETCD_OFFSET if is_etcd else _FIRST_NODE_OFFSET) + number],
            namespace=f"orch-{self.name}-{hostname}",
            port=hostname,
            state_dir=self.state_root / hostname,
            run_dir=self.run_root / hostname,
            cgroup_parent=f"{self.cgroup_root}/{hostname}",
            is_etcd=is_etcd,
        )

    def node(self, reference: str) -> NodeLayout:
        """Looks up a node by name (``node-1``) or number (``1``), or a member of etcd by name (``etcd1``).

        Raises:
            NotFound: There is no such node.
        """
        for node in self.hosts:
            if reference in {node.hostname, str(node.number)}:
                return node
        raise NotFound(
            f"cannot find node {reference} in playground {self.name}",
            f"it has {', '.join(node.hostname for node in self.hosts)}",
            "use one of these",
        )
