"""What a network needs of the nodes that hold it, and whether a node has it.

One rule for the plan, the allocator and the scheduler. What is needed and what nodes say that they have are the same
words: ``macvlan``, ``ipvlan``, ``wireguard`` (what the kernel can do), ``link:eth0`` (an interface). A node with
``eth0`` and ``vlan`` has ``eth0.10`` as well: VLAN interfaces are made when they are needed.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final

from orch_proto.specs_pb2 import NetworkSpec

MACVLAN: Final = "macvlan"
IPVLAN: Final = "ipvlan"
WIREGUARD: Final = "wireguard"
VLAN: Final = "vlan"
LINK: Final = "link:"
#: Drivers whose tasks stand in the network of one of the node's interfaces, with addresses of their own there.
DIRECT_DRIVERS: Final = (MACVLAN, IPVLAN)
#: Networks that are there without being made: the node's own, and none at all.
HOST, NONE = "host", "none"
PREDEFINED: Final = (HOST, NONE, "bridge")
#: The driver option that unblocks the cloud metadata service, and the privilege that tasks on such a network need.
CLOUD_METADATA: Final = "cloud-metadata"
_LAST_VLAN: Final = 4094


MTU_OPTION: Final = "com.docker.network.driver.mtu"
#: Docker reads its mere presence as true.
ENCRYPTED_OPTION: Final = "encrypted"


def allows_cloud_metadata(spec: NetworkSpec) -> bool:
    """Whether tasks on the network may connect to the cloud metadata service."""
    return spec.driver_options.get(CLOUD_METADATA) == "true"


def required_features(spec: NetworkSpec) -> tuple[str, ...]:
    """What a network needs of a node; empty when any will do."""
    if spec.driver in DIRECT_DRIVERS:
        return spec.driver, f"{LINK}{spec.driver_options.get('parent', '')}"
    needs = (WIREGUARD,) if spec.encrypted else ()
    return (*needs, CLOUD_METADATA) if allows_cloud_metadata(spec) else needs


def missing_feature_reason(needs: Collection[str], features: Collection[str]) -> str:
    """The first need that a node does not meet, as a reason; empty when it meets all."""
    return next((_reason(need) for need in needs if not _has(need, features)), "")


def split_vlan(link: str) -> tuple[str, int]:
    """``eth0.10`` as ("eth0", 10); the number is 0 for a name that ends in no VLAN's."""
    base, dot, number = link.rpartition(".")
    if dot and base and number.isdecimal() and 1 <= int(number) <= _LAST_VLAN:
        return base, int(number)
    return link, 0


def _has(need: str, features: Collection[str]) -> bool:
    if need in features or need == CLOUD_METADATA:  # The node's policy decides the latter.
        return True
    base, vlan = split_vlan(need.removeprefix(LINK))
    return need.startswith(LINK) and vlan > 0 and VLAN in features and f"{LINK}{base}" in features


def _reason(need: str) -> str:
    return f"no interface {need.removeprefix(LINK)}" if need.startswith(LINK) else f"kernel has no {need}"
