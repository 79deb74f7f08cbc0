"""Decides whether a new network is encrypted and has IPv6, if its spec leaves that unset. See decision 112.

The decision is written into the network's spec when the network is created, and is never revised.
"""

import copy
import ipaddress
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from orch_model.network.features import DIRECT_DRIVERS, WIREGUARD, is_overlay
from orch_proto import defaults
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NetworkSpec
from orch_support.text import natural_key

WIREGUARD_ADVICE: Final = "install a kernel with the module wireguard, and reboot"
#: The most nodes that a message names.
_NAMED_NODES: Final = 3


@dataclass(frozen=True, slots=True)
class NewNetwork:
    """The spec with which a network is created, and what to tell the user about it."""

    spec: NetworkSpec
    #: The defaults that were applied and why, or an empty string.
    remark: str
    #: At most one warning, that the network should have been encrypted but cannot be.
    warnings: tuple[str, ...]


def has_public_address(node: Node) -> bool:
    """Returns whether a node sends its overlay traffic from an address on the internet."""
    try:
        return ipaddress.ip_address(node.description.data_path_address).is_global
    except ValueError:
        return False


def lacks_wireguard(node: Node) -> bool:
    """Returns whether a node carries overlay traffic, but cannot encrypt it."""
    return bool(node.description.data_path_address) and WIREGUARD not in node.description.features


def is_plain_by_default(spec: NetworkSpec) -> bool:
    """Returns whether a network is an unencrypted overlay, and its user has not asked for that."""
    return is_overlay(spec) and not spec.encrypted and not spec.disable_encryption


def is_ipv4_only_by_default(spec: NetworkSpec) -> bool:
    """Returns whether a network connects out through its node without IPv6, and its user has not asked for that."""
    connects_out = not spec.internal and spec.driver not in DIRECT_DRIVERS
    is_mtu_too_small = 0 < spec.mtu < defaults.NETWORK_MTU_MIN_IPV6
    return connects_out and not (spec.enable_ipv6 or spec.disable_ipv6 or is_mtu_too_small)


def new_network(requested: NetworkSpec, nodes: Collection[Node]) -> NewNetwork:
    """Applies the defaults that depend on the cluster's nodes to the spec of a network that is about to be created.

    One node with a public address is enough for encryption, even if it is the only node, because the network cannot be
    encrypted later, when a second node joins.
    """
    spec = copy.deepcopy(requested)
    remarks, warnings = [], []
    if is_plain_by_default(spec) and any(map(has_public_address, nodes)):
        if names := node_names(filter(lacks_wireguard, nodes)):
            warnings.append(
                f"network {spec.annotations.name} is not encrypted although nodes use public addresses, because "
                f"WireGuard is missing on {names}: {WIREGUARD_ADVICE}, then create the network again"
            )
        else:
            spec.encrypted = True
            remarks.append("encrypted, because nodes use public addresses")
    ipv6_only = node_names(node for node in nodes if node.description.is_ipv6_only)
    if ipv6_only and is_ipv4_only_by_default(spec):
        spec.enable_ipv6 = spec.has_ipv6_by_default = True
        remarks.append(f"with IPv6, because there is no IPv4 default route on {ipv6_only}")
    return NewNetwork(spec, "; ".join(remarks), tuple(warnings))


def with_stored_defaults(requested: NetworkSpec, stored: NetworkSpec) -> NetworkSpec:
    """Returns the spec that is requested for an existing network, with the encryption and IPv6 that it leaves open.

    They are taken from the `stored` spec, so that a default never counts as a difference.
    """
    spec = copy.deepcopy(requested)
    if not spec.encrypted and not spec.disable_encryption:
        spec.encrypted = stored.encrypted
    if not spec.enable_ipv6 and not spec.disable_ipv6:
        spec.enable_ipv6 = stored.enable_ipv6
        spec.has_ipv6_by_default = stored.has_ipv6_by_default
    return spec


def node_names(nodes: Iterable[Node]) -> str:
    """Returns the names of the first few nodes for a message, such as "a, b, c and 2 more". Empty without nodes."""
    names = sorted((node.description.hostname or node.id for node in nodes), key=natural_key)
    named = ", ".join(names[:_NAMED_NODES])
    return f"{named} and {len(names) - _NAMED_NODES} more" if len(names) > _NAMED_NODES else named
