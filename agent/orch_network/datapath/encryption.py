"""Encrypted traffic between nodes: a namespace whose only way out is a WireGuard device.

The VXLAN devices of encrypted networks have their sockets in it. So what they send leaves the node by WireGuard or not
at all, and what arrives for them in the clear finds no socket: no rule has to see to that, and none can be forgotten.
The device's own packets go by the node's namespace. Inside, nodes have the addresses that they have outside.

The private key is made here, handed to the kernel and forgotten: it is on no disk, and another one after a restart of
the host or the loss of the device.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection, Iterable, Iterator

from orch_kernel import KernelError
from orch_network.addresses import IPV4, IPV6, family_of, format_address
from orch_network.errors import Conflict
from orch_network.kernel import netns, wireguard
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from orch_network.kernel.wireguard import NETLINK_GENERIC, WireGuardPeer

_DEVICE = "wg0"


class Encryption:
    """The namespace and its device; both are made by ``open`` where the kernel has WireGuard."""

    def __init__(self, namespaces: netns.Namespaces, path: str) -> None:
        #: The node's public key; empty where nothing can be encrypted.
        self.key = b""
        self._path = path
        self._namespaces = namespaces
        self._why_not = "its kernel has no WireGuard"
        self._family = 0
        self._peers: frozenset[WireGuardPeer] | None = None
        self._local = b""
        self._port = 0
        self._mtu = 0
        self._fd = -1
        self._home: NetlinkSocket
        self._link: NetlinkSocket
        self._generic: NetlinkSocket

    def open(self) -> bool:
        """Take possession of what an earlier process left, or make it. True if sockets in it were lost by that."""
        try:
            self._family = wireguard.find_family()
            return self._open() if self._family else False
        except KernelError as failure:
            # The other networks of the node need none of this.
            self._family, self._why_not = 0, f"WireGuard does not work there: {failure}"
            return False

    def _open(self) -> bool:
        self._home = NetlinkSocket(NETLINK_ROUTE)
        is_new = not self._namespaces.is_namespace(self._path)
        if is_new:
            with self._namespaces.inside_new() as fd:
                self._open_sockets()
            self._fd = fd
            self._mount()
        else:
            self._fd = netns.open_namespace(self._path)
            with self._namespaces.inside(self._fd):
                self._open_sockets()
        self.repair()
        return is_new

    def _open_sockets(self) -> None:
        self._link, self._generic = NetlinkSocket(NETLINK_ROUTE), NetlinkSocket(NETLINK_GENERIC)

    def _mount(self) -> None:
        netns.release(self._path)
        netns.keep(self._fd, self._path)

    def carrier(self, local: bytes, port: int, mtu: int) -> NetlinkSocket:
        """The socket to make VXLAN devices with that are to be encrypted.

        Args:
            local: this node's address in the underlay, which it has in the namespace too.
            port: the UDP port that encrypted packets go to on all nodes.
            mtu: size in bytes of the largest packet that is handed over for encryption.

        Raises:
            Conflict: the node cannot encrypt.
        """
        if not self._family:
            raise Conflict(f"this node cannot carry an encrypted network: {self._why_not}")
        if (local, port, mtu) != (self._local, self._port, self._mtu):
            self._local, self._port, self._mtu = local, port, mtu
            self.repair()
        return self._link

    def set_peers(self, peers: Iterable[WireGuardPeer]) -> None:
        """Replace the nodes that are spoken with."""
        self._peers = frozenset(peers)
        self.repair()

    def silent_nodes(self) -> list[str]:
        """The addresses of nodes that were sent encrypted packets since their key is known, and answered none."""
        if not self._port:
            return []
        device = wireguard.read_device(self._generic, self._family, _DEVICE)
        return sorted(format_address(peer.address) for peer in device.silent)

    # ---- reconciliation --------------------------------------------------------------------------------------------
    def repair(self) -> list[tuple[str, str]]:
        """Make device, address, peers and ways what they should be; returns (kind, what was wrong)."""
        if not self._family:
            return []
        found: list[tuple[str, str]] = []
        if not self._namespaces.is_namespace(self._path):
            self._mount()
            found.append(("encryption-mount", f"{self._path} was not mounted"))
        link = rt.links_by_name(self._link).get(_DEVICE)
        if link is None:
            link = self._make_device()
            found.append(("encryption-link", "the WireGuard device was missing"))
        device = wireguard.read_device(self._generic, self._family, _DEVICE)
        self.key = device.key
        if not self._port:
            return found  # nothing is encrypted yet, so no port of the node is opened
        differing = [*self._repair_settings(link, device), *self._repair_address(link.index)]
        found += [("encryption-device", f"{_DEVICE} had {what}") for what in differing]
        if self._peers is not None:
            found += self._repair_peers(device.peers, self._peers, link.index)
        return found

    def _repair_settings(self, link: rt.Link, device: wireguard.Device) -> Iterator[str]:
        if device.port != self._port:
            self._generic.execute([wireguard.set_port(self._family, _DEVICE, self._port)])
            self._generic.execute(wireguard.change_peers(self._family, _DEVICE, self._port, device.peers, ()))
            yield f"port {device.port}"
        if link.mtu != self._mtu:
            self._link.execute([rt.set_link_mtu(link.index, _DEVICE, self._mtu)])
            yield f"an MTU of {link.mtu}"
        if not link.is_up:
            self._link.execute([rt.set_link_up(link.index, _DEVICE)])
            yield "been taken down"

    def _make_device(self) -> rt.Link:
        self._home.execute([wireguard.create(_DEVICE, self._fd)])
        self._generic.execute([wireguard.set_private_key(self._family, _DEVICE, os.urandom(wireguard.KEY_BYTES))])
        link = rt.links_by_name(self._link).get(_DEVICE)
        if link is None:
            raise KernelError(f"find {_DEVICE}", errno.ENODEV)
        return link

    def _repair_address(self, index: int) -> Iterator[str]:
        """An address that was this node's may be another one's now, so it must not stay."""
        wanted = (index, self._local, family_of(self._local).bits)
        read = (rt.read_address(body) for family in (IPV4, IPV6) for body in self._link.dump(rt.list_addresses(family)))
        present = {each for each in read if each[0] == index}
        if present != {wanted}:
            # In this order: routes go with the last address.
            self._link.execute([rt.add_address(*wanted), *(rt.delete_address(*each) for each in present - {wanted})])
            yield f"{len(present - {wanted})} wrong addresses" if wanted in present else "no address of this node"

    def _repair_peers(
        self, present: Collection[WireGuardPeer], wanted: Collection[WireGuardPeer], index: int
    ) -> list[tuple[str, str]]:
        missing = [peer for peer in wanted if peer not in present]
        stale = [peer for peer in present if peer not in wanted]
        self._generic.execute(wireguard.change_peers(self._family, _DEVICE, self._port, missing, stale))
        routes = {rt.Route(peer.address, family_of(peer.address).bits, index) for peer in wanted}
        read = {rt.read_route(body) for family in (IPV4, IPV6) for body in self._link.dump(rt.list_routes(family))}
        there = {route for route in read if route is not None}
        self._link.execute([rt.delete_route(route) for route in there - routes])
        self._link.execute([rt.replace_route(route) for route in routes - there])
        return [("encryption-peer", f"node {format_address(peer.address)} was missing") for peer in missing] + [
            ("stale-encryption-peer", f"node {format_address(peer.address)} is spoken with no more") for peer in stale
        ]
