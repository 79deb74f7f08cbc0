"""Tracks changes to the host's address, for example after a new DHCP lease.

Unless an administrator runs ``orch node set-address``, a node stays on its original interface, so that traffic meant
for a private network never moves to a public one.
Host names are left unchanged, as are addresses that were never assigned to an interface (NAT).
"""

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from ipaddress import ip_address
from pathlib import Path

import msgspec

from orch_agent.daemon.addresses import AddressRequest
from orch_agent.host.membership import NodeMembership
from orch_kernel import KernelError
from orch_network.host.features import addresses_by_link
from orch_proto.daemon_pb2 import SetAddressRequest
from orch_rpc.addresses import parse_address
from orch_support import loggers
from orch_support.state_files import write_file

log = loggers.get("network")
#: The host's addresses by interface name.
type Interfaces = Mapping[str, Sequence[str]]


class JoinAddress(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An address that the node had when it joined the cluster, and the network interface that had the address."""

    address: str
    interface: str


def choose_address(current: str, origin: JoinAddress, interfaces: Interfaces) -> str:
    """Returns the IP address that the node should use now, given that the host's addresses may have changed.

    In order of preference, this is the address that the node joined with, the current address, and the address on the
    original interface that shares the longest prefix with the original. If the host has none of these, `current` is
    returned.
    """
    for address in (origin.address, current):
        if _interface_of(address, interfaces):
            return address
    original = ip_address(origin.address)
    available = map(ip_address, interfaces.get(origin.interface, ()))
    candidates = [address for address in available if address.version == original.version]
    return str(min(candidates, key=lambda address: int(address) ^ int(original))) if candidates else current


def readdressed(membership: NodeMembership, advertise: str, listen: str, data_path: str) -> NodeMembership:
    """Returns a copy of a membership with new addresses, including this node's entry in the list of managers."""
    old = membership.advertise_address
    return msgspec.structs.replace(
        membership,
        advertise_address=advertise,
        listen_address=listen,
        data_path_address=data_path,
        managers=tuple(advertise if address == old else address for address in membership.managers),
    )


def completed_request(request: AddressRequest, membership: NodeMembership) -> SetAddressRequest:
    """Fills in the addresses that a request leaves empty, from the node's current ones."""
    advertise = request.advertise_address or membership.advertise_address
    listen = parse_address(membership.listen_address)
    # A manager that listens only on its advertise address would be unreachable at the new one.
    if listen.host == membership.host:
        listen = replace(listen, host=parse_address(advertise, "the advertise address").host)
    # As in a new cluster, the data-path address follows an advertise address that the user gives.
    data_path = "" if request.advertise_address else membership.data_path_address
    return SetAddressRequest(
        advertise_address=advertise,
        listen_address=request.listen_address or str(listen),
        data_path_address=request.data_path_address or data_path,
    )


def _interface_of(host: str, interfaces: Interfaces) -> str:
    try:
        address = str(ip_address(host))
    except ValueError:
        return ""
    return next((name for name, addresses in interfaces.items() if address in addresses), "")


class AddressTracker:
    """Updates the node's addresses when the host's IP addresses change.

    It saves the interface that each address belongs to in a file, so that it also detects changes across reboots.
    """

    def __init__(self, state_dir: Path) -> None:
        self._path = state_dir / "interfaces.json"
        #: Maps each original address to the current one.
        self._replacements: dict[str, str] = {}

    def updated(self, membership: NodeMembership) -> NodeMembership:
        """Returns a copy of the node's membership whose advertise, listen and data-path addresses are up to date.

        An address that the host has lost is replaced by another from the same interface. The membership is returned
        unchanged if the host's addresses cannot be read.
        """
        advertise = parse_address(membership.advertise_address)
        listen = parse_address(membership.listen_address)
        hosts = {"advertise": advertise.host, "listen": listen.host, "data_path": membership.data_path_address}
        try:
            interfaces = addresses_by_link()
            origins = self._origins(hosts, interfaces)
        except (KernelError, OSError) as error:
            log.warning("node.address_check_failed", why=str(error))
            return membership
        hosts |= {use: choose_address(hosts[use], origin, interfaces) for use, origin in origins.items()}
        self._replacements = {origin.address: hosts[use] for use, origin in origins.items()}
        advertise, listen = replace(advertise, host=hosts["advertise"]), replace(listen, host=hosts["listen"])
        return readdressed(membership, str(advertise), str(listen), hosts["data_path"])

    def translate(self, address: str) -> str:
        """Returns a configured ``host:port`` with the node's original address replaced by its current one."""
        host = address.rpartition(":")[0].strip("[]")
        return address.replace(host, self._replacements.get(host, host), 1)

    def forget(self) -> None:
        """Deletes the saved addresses before the node creates or joins another cluster, or is given an address."""
        self._path.unlink(missing_ok=True)

    def _origins(self, hosts: Mapping[str, str], interfaces: Interfaces) -> dict[str, JoinAddress]:
        """Returns the original address and the interface for each of "advertise", "listen" and "data_path".

        `hosts` has the current address for each of those keys. The interface that now has the address is saved to disk.
        """
        saved = self._load(hosts)
        origins = dict(saved)
        for use, host in hosts.items():
            if interface := _interface_of(host, interfaces):
                original = saved[use].address if use in saved else host
                origins[use] = JoinAddress(original, interface)
        if origins != saved:
            with contextlib.suppress(OSError):  # A full disk must not prevent an address change from being detected.
                write_file(self._path, msgspec.json.encode(origins))
        return origins

    def _load(self, uses: Iterable[str]) -> dict[str, JoinAddress]:
        try:
            saved = msgspec.json.decode(self._path.read_bytes(), type=dict[str, JoinAddress])
            known = [use for use in uses if use in saved]
            return {use: saved[use] for use in known if not ip_address(saved[use].address).is_unspecified}
        except FileNotFoundError, ValueError, msgspec.DecodeError:
            return {}  # The file is rebuilt from the current addresses.
