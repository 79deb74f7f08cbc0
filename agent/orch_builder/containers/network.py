"""The private network of a build.

The network process creates it like the network of a single-task stack. It has outbound access and DNS. The node's
loopback, other networks and the cloud metadata address are unreachable.
"""

import contextlib
import tempfile
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from msgspec.structs import replace

from orch_builder.containers import step_containers
from orch_builder.errors import BuildError
from orch_kernel import KernelError, mounts
from orch_kernel.private_root import outside
from orch_kernel.process import CLONE_NEWNET, CLONE_NEWNS, setns, unshare
from orch_network import limits
from orch_network.client import NetworkClient
from orch_network.errors import NetworkError
from orch_network.protocol import Network, Task, TaskAddress

#: The subnet of a build's network, from the benchmarking range (RFC 2544). All builds can use the same subnet, because
#: each network's router uses NAT.
_SUBNET = "198.19.255.248/29"
_GATEWAY = "198.19.255.249"
_ADDRESS = "198.19.255.250"
#: The IPv6 subnet of a build's network. It is unique local (RFC 4193), like the subnets of other networks.
_SUBNET6 = "fd6f:7263:6802::/64"
_GATEWAY6 = "fd6f:7263:6802::1"
_ADDRESS6 = "fd6f:7263:6802::2"
_RESOLV_CONF = Path("/etc/resolv.conf")


class RoutedBuildNetwork:
    """The private network of one build, as provided by the network process. Implements `BuildNetwork`.

    The network is created on first use, so fully cached builds do not pay for it.

    Args:
        socket: the control socket of the network process.
        host_gateway: the address at which steps reach the node.
        overlay_port: the overlay's UDP port, which steps must not reach.
        is_confined: whether the build is a team's, whose steps get no raw sockets and only high source ports.
        has_ipv6: whether the network has IPv6 too, which steps need on a host without an IPv4 route.
    """

    def __init__(
        self, socket: str, host_gateway: str, overlay_port: int, *, is_confined: bool, has_ipv6: bool = False
    ) -> None:
        self.is_confined = is_confined
        self.host_gateway = host_gateway
        self._has_ipv6 = has_ipv6
        self._socket = socket
        self._overlay_port = overlay_port
        self._id = step_containers.new_id()
        self._lock = threading.Lock()
        self._path = ""

    def namespace(self) -> str:
        """Returns the path of the build's network namespace, and creates the network on the first call.

        Raises:
            BuildError: the network cannot be created.
        """
        with self._lock:
            if not self._path:
                network = Network(self._id, "build", _SUBNET, _GATEWAY, vxlan_port=self._overlay_port)
                address = TaskAddress(self._id, _ADDRESS)
                if self._has_ipv6:
                    network = replace(network, subnet6=_SUBNET6, gateway6=_GATEWAY6)
                    address = replace(address, address6=_ADDRESS6)
                task = Task(self._id, (address,), self._id, confined=self.is_confined)
                try:
                    with self._connect() as client:
                        client.network_set(network)
                        self._path = client.attach(task)
                except NetworkError as error:
                    raise BuildError(f"cannot create the build's network: {error}; run orch doctor") from error
            return self._path

    def resolv_conf(self) -> str:
        """Returns a resolv.conf with this network's name server and the node's search domains and options."""
        lines = _RESOLV_CONF.read_text(errors="replace").splitlines() if _RESOLV_CONF.exists() else []
        retained = (line for line in lines if line.startswith(("search", "domain", "options")))
        return "\n".join((f"nameserver {limits.DNS_ADDRESS}", *retained, ""))

    def call[Result](self, function: Callable[[], Result]) -> Result:
        """Calls a function in a new thread inside the network namespace. Child processes inherit the namespace."""
        pool = ThreadPoolExecutor(1, thread_name_prefix="build-network")
        try:
            with tempfile.NamedTemporaryFile("w", prefix="orch-resolv-") as file:
                file.write(self.resolv_conf())
                file.flush()
                pool.submit(_enter, self.namespace(), file.name).result()
            return pool.submit(function).result()
        finally:
            pool.shutdown(wait=False)

    def close(self) -> None:
        """Removes the network. If that fails or the build is killed, the agent's next full sync removes it."""
        if self._path:
            self._path = ""
            with contextlib.suppress(NetworkError), self._connect() as client:
                client.detach(self._id)
                client.network_remove(self._id)

    def _connect(self) -> NetworkClient:
        return outside(lambda: NetworkClient(self._socket))


def _enter(namespace: str, resolv_conf: str) -> None:
    """Moves the calling thread into the build's network namespace, and gives it its own /etc/resolv.conf.

    The node's resolv.conf may name a server on the node's loopback, which the build's network cannot reach.
    """
    try:
        with outside(lambda: Path(namespace).open("rb")) as file:
            setns(file.fileno(), CLONE_NEWNET)
        unshare(CLONE_NEWNS)
        mounts.mount("", "/", "", mounts.MS_REC | mounts.MS_SLAVE)
        if _RESOLV_CONF.exists():
            mounts.mount(resolv_conf, str(_RESOLV_CONF), "", mounts.MS_BIND)
    except KernelError as error:
        raise BuildError(f"cannot enter the build's network: {error}; run orch doctor") from error
