"""Encrypts traffic between nodes, using a network namespace whose only exit is a WireGuard device.

The VXLAN sockets of encrypted networks live in this namespace. Their traffic can only leave through WireGuard, and
plaintext packets never reach them, so no firewall rule is needed. WireGuard's own UDP socket is in the host namespace.
A node has the same IP address inside the tunnel as outside.

The node's private key is generated here and stored only in the kernel. It changes when the host reboots or the device
is recreated.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Collection, Iterator

from orch_kernel import KernelError
from orch_network.addresses import IPV4, IPV6, family_of, format_address
from orch_network.errors import Conflict
from orch_network.kernel import netns, wireguard
from orch_network.kernel import rtnetlink as rt
from orch_network.kernel.netlink import NETLINK_ROUTE, NetlinkSocket
from orch_network.kernel.wireguard import NETLINK_GENERIC, WireGuardPeer

_DEVICE = "wg0"


class Encryption:
    """Manages the network namespace and the WireGuard device that carry this node's encrypted overlay traffic.

    ``open`` creates both if the kernel supports WireGuard.
    """

    def __init__(self, namespaces: netns.Namespaces, path: str) -> None:
        #: The node's public key, or empty if encryption is unavailable.
        self.key = b""
        self._path = path
        self._namespaces = namespaces
        self._unavailable_reason = "its kernel has no WireGuard"
        #: The ID of WireGuard's generic netlink family, or 0 if encryption is unavailable.
        self._family = 0
        self._peers: set[WireGuardPeer] = set()
        self._local = b""
        self._port = 0
        self._mtu = 0
        self._fd = -1
        self._home: NetlinkSocket
        self._link: NetlinkSocket
        self._generic: NetlinkSocket

    def open(self) -> bool:
        """Opens the encryption namespace that a previous network process left behind, or creates a new namespace.

        Returns True if the namespace is new, in which case the sockets of existing encrypted VXLAN devices are lost. If
        WireGuard is missing or fails, encryption is marked as unavailable and the result is False.
        """
        try:
            self._family = wireguard.find_family()
            return self._open() if self._family else False
        except KernelError as failure:
            # A failure of WireGuard only disables encryption, because unencrypted networks must keep working.
            self._family = 0
            self._unavailable_reason = f"WireGuard failed: {failure}"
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
        self._link = NetlinkSocket(NETLINK_ROUTE)
        self._generic = NetlinkSocket(NETLINK_GENERIC)

    def _mount(self) -> None:
        netns.release(self._path)
        netns.pin(self._fd, self._path)

    def vxlan_netlink(self, local: bytes, port: int, mtu: int) -> NetlinkSocket:
        """Configures the WireGuard device, and returns a netlink socket in the encryption namespace.

        A VXLAN device that is created through this socket sends its traffic through WireGuard.

        Args:
            local: This node's underlay address, which it also uses inside the namespace.
            port: The UDP port for encrypted packets, the same on all nodes.
            mtu: The size in bytes of the largest packet before encryption.

        Raises:
            Conflict: Encryption is unavailable on this node.
        """
        if not self._family:
            raise Conflict(f"this node does not support encrypted networks: {self._unavailable_reason}")
        if (local, port, mtu) != (self._local, self._port, self._mtu):
            self._local, self._port, self._mtu = local, port, mtu
            self.repair()
        return self._link

    def change_peers(self, added: Collection[WireGuardPeer], removed: Collection[WireGuardPeer]) -> None:
        """Adds and removes WireGuard peers (other nodes), together with the routes to them.

        Until the node has an encrypted network, the peers are only recorded and the device is left unchanged.
        """
        self._peers.difference_update(removed)
        self._peers.update(added)
        if not self._port:
            return
        link = rt.links_by_name(self._link).get(_DEVICE)
        if link is None or not link.is_up:
            self.repair()
        else:
            self._generic.execute(wireguard.change_peers(self._family, _DEVICE, self._port, added, removed))
            self._link.execute([rt.delete_route(_route(peer, link.index)) for peer in removed])
            self._link.execute([rt.replace_route(_route(peer, link.index)) for peer in added])

    # ---- reconciliation --------------------------------------------------------------------------------------------
    def repair(self) -> list[tuple[str, str]]:
        """Restores the encryption namespace and the WireGuard device, including its address, peers and routes.

        Returns a (kind, detail) pair for each repair.
        """
        if not self._family:
            return []
        repairs: list[tuple[str, str]] = []
        if not self._namespaces.is_namespace(self._path):
            self._mount()
            repairs.append(("encryption-mount", f"{self._path} was not mounted"))
        link = rt.links_by_name(self._link).get(_DEVICE)
        if link is None:
            link = self._create_device()
            repairs.append(("encryption-link", "the WireGuard device was missing"))
        device = wireguard.read_device(self._generic, self._family, _DEVICE)
        self.key = device.key
        if not self._port:
            return repairs  # no encrypted network exists yet, so the port stays closed
        differing = [*self._repair_settings(link, device), *self._repair_address(link.index)]
        repairs += [("encryption-device", f"{_DEVICE} had {description}") for description in differing]
        return repairs + self._repair_peers(device.peers, self._peers, link.index)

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

    def _create_device(self) -> rt.Link:
        self._home.execute([wireguard.create(_DEVICE, self._fd)])
        self._generic.execute([wireguard.set_private_key(self._family, _DEVICE, os.urandom(wireguard.KEY_BYTES))])
        link = rt.links_by_name(self._link).get(_DEVICE)
        if link is None:
            raise KernelError(f"find {_DEVICE}", errno.ENODEV)
        return link

    def _repair_address(self, index: int) -> Iterator[str]:
        """Gives the WireGuard device this node's address, and yields a description of the repair if one was needed.

        All other addresses are removed from the device, because they may belong to another node by now.
        """
        desired = rt.LinkAddress(index, self._local, family_of(self._local).bits)
        read = (rt.read_address(body) for family in (IPV4, IPV6) for body in self._link.dump(rt.list_addresses(family)))
        current = {entry for entry in read if entry.link == index}
        if current != {desired}:
            wrong = current - {desired}
            # Add first: deleting the last address would also delete the routes.
            self._link.execute([rt.add_address(*desired), *(rt.delete_address(*entry) for entry in wrong)])
            yield f"{len(wrong)} wrong addresses" if desired in current else "lost the node's address"

    def _repair_peers(
        self, current: Collection[WireGuardPeer], desired: Collection[WireGuardPeer], index: int
    ) -> list[tuple[str, str]]:
        missing = [peer for peer in desired if peer not in current]
        stale = [peer for peer in current if peer not in desired]
        self._generic.execute(wireguard.change_peers(self._family, _DEVICE, self._port, missing, stale))
        routes = {_route(peer, index) for peer in desired}
        read = {rt.read_route(body) for family in (IPV4, IPV6) for body in self._link.dump(rt.list_routes(family))}
        actual_routes = {route for route in read if route is not None}
        self._link.execute([rt.delete_route(route) for route in actual_routes - routes])
        self._link.execute([rt.replace_route(route) for route in routes - actual_routes])
        repairs = [("encryption-peer", f"node {format_address(peer.address)} was missing") for peer in missing]
        return repairs + [
            ("stale-encryption-peer", f"node {format_address(peer.address)} is no longer a peer") for peer in stale
        ]


def _route(peer: WireGuardPeer, index: int) -> rt.Route:
    return rt.Route(peer.address, family_of(peer.address).bits, index)
