"""Network options, and the node features that a network requires.

The deploy plan, the allocator and the scheduler share these rules. Networks and nodes use the same feature names:
``macvlan``, ``ipvlan`` and ``wireguard`` for kernel support, and ``link:eth0`` for an interface. A node with
``link:eth0`` and ``vlan`` also satisfies ``link:eth0.10``, because VLAN interfaces are created on demand.
"""

from collections.abc import Collection
from typing import Final

from orch_proto.specs_pb2 import NetworkSpec

MACVLAN: Final = "macvlan"
IPVLAN: Final = "ipvlan"
WIREGUARD: Final = "wireguard"
VLAN: Final = "vlan"
LINK: Final = "link:"
#: Drivers that attach tasks directly to the network of a host interface, each with its own address.
DIRECT_DRIVERS: Final = (MACVLAN, IPVLAN)
#: Networks that always exist: the host's network, and no network.
HOST, NONE = "host", "none"
PREDEFINED: Final = (HOST, NONE, "bridge")
#: The driver option that unblocks the cloud metadata service, and the privilege that tasks on such a network need.
CLOUD_METADATA: Final = "cloud-metadata"
_LAST_VLAN: Final = 4094


MTU_OPTION: Final = "com.docker.network.driver.mtu"
ENCRYPTED_OPTION: Final = "encrypted"


def set_encryption(spec: NetworkSpec, value: str) -> None:
    """Turns a network's encryption on or off, according to a value of the driver option ``encrypted``.

    Every value turns it on, except "false" and "0". In Docker, those two enable it as well.
    """
    spec.encrypted = value.lower() not in ("false", "0")
    spec.disable_encryption = not spec.encrypted


def is_overlay(spec: NetworkSpec) -> bool:
    """Returns whether a network has the overlay driver, which is the default."""
    return spec.driver in ("", "overlay")


def allows_cloud_metadata(spec: NetworkSpec) -> bool:
    """Returns whether tasks on the network may connect to the cloud metadata service."""
    return spec.driver_options.get(CLOUD_METADATA) == "true"


def required_features(spec: NetworkSpec) -> tuple[str, ...]:
    """Returns the features that a node needs to host a network."""
    if spec.driver in DIRECT_DRIVERS:
        return spec.driver, f"{LINK}{spec.driver_options.get('parent', '')}"
    needs = (WIREGUARD,) if spec.encrypted else ()
    return (*needs, CLOUD_METADATA) if allows_cloud_metadata(spec) else needs


def missing_feature_reason(needs: Collection[str], features: Collection[str]) -> str:
    """Describes the first required feature that a node lacks, or returns an empty string."""
    for need in needs:
        if not _has(need, features):
            return _reason(need)
    return ""


def split_vlan(link: str) -> tuple[str, int]:
    """Splits ``eth0.10`` into ("eth0", 10). The VLAN ID is 0 if the name has none."""
    base, dot, number = link.rpartition(".")
    is_numbered = dot and base and number.isdecimal()
    if is_numbered and 1 <= int(number) <= _LAST_VLAN:
        return base, int(number)
    return link, 0


def _has(need: str, features: Collection[str]) -> bool:
    if need in features or need == CLOUD_METADATA:  # cloud-metadata is a privilege, not a node feature.
        return True
    base, vlan = split_vlan(need.removeprefix(LINK))
    is_vlan_link = need.startswith(LINK) and vlan > 0
    return is_vlan_link and VLAN in features and f"{LINK}{base}" in features


def _reason(need: str) -> str:
    return f"no interface {need.removeprefix(LINK)}" if need.startswith(LINK) else f"kernel has no {need}"
