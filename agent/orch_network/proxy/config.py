"""The configuration of the port proxy: a file with a list of ports, which the network process writes.

A published port needs the proxy if its service uses the PROXY protocol. It also needs the proxy for clients of an
address family that its network lacks, because the kernel cannot translate between IPv4 and IPv6.
"""

# pathlib is avoided to save memory.
# ruff: noqa: PTH103, PTH105, PTH106, PTH108, PTH110, PTH123

from __future__ import annotations

import contextlib
import json
import os
from collections.abc import Collection, Iterable, Mapping
from typing import Annotated

from msgspec import Meta

from orch_kernel.fdstore import FdStore
from orch_network import limits
from orch_network.addresses import IPV4, IPV6, Family, family_of, format_address, parse_address
from orch_network.datapath.router import Router
from orch_network.errors import InvalidRequest
from orch_network.fields import PortNumber, ProxyVersion, Text, Value, read
from orch_network.protocol import PublishedPort, to_json
from orch_network.version import PROXY_VERSION_FILE

FILE_NAME = "ports.json"


class ProxiedPort(Value, frozen=True):
    """A published port on which the port proxy listens.

    ``version`` is the version of the PROXY protocol header, or 0 for no header. ``router`` is the address of the
    network's router, to which the proxy relays the connections.
    """

    host_ip: Text
    published: PortNumber
    version: ProxyVersion
    router: Text

    @property
    def name(self) -> str:
        """The name under which the container shim (keeper) keeps this port's listening socket across restarts."""
        return f"listen+{self.host_ip or 'any'}+{self.published}"


class _PortList(Value, frozen=True):
    ports: Annotated[tuple[ProxiedPort, ...], Meta(max_length=limits.MAX_PORTS)]


def read_ports(directory: str) -> tuple[ProxiedPort, ...]:
    """Reads the list of ports to proxy from the port proxy's directory. A missing file counts as an empty list.

    Raises:
        InvalidRequest: The file is malformed.
    """
    try:
        with open(f"{directory}/{FILE_NAME}", encoding="utf-8") as file:
            value = json.load(file)
    except FileNotFoundError:
        return ()
    except ValueError as failure:
        raise InvalidRequest(f"{directory}/{FILE_NAME} is not JSON: {failure}") from failure
    ports = read(value, _PortList, FILE_NAME).ports
    for index, port in enumerate(ports):
        for address in filter(None, (port.host_ip, port.router)):
            parse_address(address, f"{FILE_NAME}: ports[{index}]")
    return ports


def forwarded_families(port: PublishedPort, families: Collection[Family]) -> Collection[Family]:
    """Returns the address families in which a published port leads to its tasks, given the families of its network."""
    return (IPV4,) if port.prefers_ipv4 and IPV4 in families else families


def proxy_addresses(port: PublishedPort, families: Collection[Family]) -> tuple[str, ...]:
    """Returns the host addresses on which the port proxy must listen for a published port.

    The result is empty if the port does not need the proxy. An empty string in the result means all addresses.

    Args:
        port: The published port.
        families: The address families of the port's network.
    """
    if port.proxy_protocol:
        return (port.host_ip,)
    if port.protocol != "tcp":
        return ()
    families = forwarded_families(port, families)
    if port.host_ip:
        return () if family_of(parse_address(port.host_ip, "host_ip")) in families else (port.host_ip,)
    host_families = [IPV4, IPV6] if os.path.exists("/proc/net/if_inet6") else [IPV4]
    return tuple(format_address(family.any_address) for family in host_families if family not in families)


def is_fully_proxied(port: PublishedPort, families: Collection[Family]) -> bool:
    """Returns whether the port proxy handles a published port on all its addresses, so that it needs no NAT rule."""
    return port.host_ip in proxy_addresses(port, families)


class ProxyConfigWriter:
    """Writes the port proxy's list of ports, and tells the container shim (keeper) whether to run the proxy."""

    def __init__(self, directory: str, keeper: FdStore) -> None:
        self._directory = directory
        self._keeper = keeper
        self._written: tuple[ProxiedPort, ...] | None = None

    def set_ports(self, ports: Iterable[PublishedPort], routers: Mapping[str, Router]) -> None:
        """Writes the published ports that need the port proxy to its configuration file, if the list has changed.

        The container shim is told to run the proxy only while the list is not empty.
        """
        desired = tuple(
            ProxiedPort(host_ip, port.published, port.proxy_protocol, _router_address(routers[port.network_id]))
            for port in sorted(ports, key=lambda port: port.key)
            for host_ip in proxy_addresses(port, routers[port.network_id].families)
        )
        if desired == self._written:
            return
        # The directory may contain a list that a previous network process has written.
        is_proxy_in_use = desired or self._written or os.path.exists(self._directory)
        if not is_proxy_in_use:
            return
        os.makedirs(self._directory, mode=0o700, exist_ok=True)
        path = f"{self._directory}/{FILE_NAME}"
        with open(f"{path}.new", "w", encoding="utf-8") as file:
            json.dump(to_json(_PortList(desired)), file)
        os.replace(f"{path}.new", path)
        self._written = desired
        if desired:
            self._keeper.enable_process(limits.PROXY_PROCESS)
        else:
            self._keeper.disable_process(limits.PROXY_PROCESS)

    def remove(self) -> None:
        """Stops the proxy and removes its files."""
        self._keeper.disable_process(limits.PROXY_PROCESS)
        self._written = None
        for name in (FILE_NAME, PROXY_VERSION_FILE):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(f"{self._directory}/{name}")
        with contextlib.suppress(OSError):
            os.rmdir(self._directory)


def _router_address(router: Router) -> str:
    family = IPV4 if IPV4 in router.families else IPV6
    return format_address(router.uplink.router_address(family))
