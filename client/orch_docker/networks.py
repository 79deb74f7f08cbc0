"""Converts networks to and from Docker's JSON, both for ``/networks`` and in the Swarm format embedded in tasks."""

import hashlib
from typing import Final

from orch_docker.documents import Document, Json, object_header, omit_empty, timestamp_ms
from orch_model.access.teams import default_network_name
from orch_model.network.features import (
    CLOUD_METADATA,
    DIRECT_DRIVERS,
    ENCRYPTED_OPTION,
    MTU_OPTION,
    NONE,
    PREDEFINED,
    set_encryption,
)
from orch_model.network.ingress import ingress_network
from orch_model.templates.placeholders import short_id
from orch_proto.objects_pb2 import Network
from orch_proto.specs_pb2 import NetworkSpec
from orch_proto.types_pb2 import Annotations, Ipam, IpamPool
from orch_support.text import is_decimal

_VNI_OPTION: Final = "com.docker.network.driver.overlay.vxlanid_list"
#: A placeholder that is shown while no service needs the real ingress network, because Docker clients expect one.
INGRESS: Final = ingress_network("ingress".ljust(25, "0"))
#: The predefined networks that every Docker host has, such as ``bridge`` and ``host``, by name.
LOCAL_NETWORKS: Final = {
    name: Network(
        id=hashlib.sha256(name.encode()).hexdigest(),
        spec=NetworkSpec(annotations=Annotations(name=name), driver="null" if name == NONE else name),
    )
    for name in PREDEFINED
}
BRIDGE: Final = LOCAL_NETWORKS["bridge"]


def is_default_reference(reference: str) -> bool:
    """Returns whether a network name or ID from a Docker client means the default network of standalone containers.

    Clients refer to that network as "", ``default`` or ``bridge``, or by the ID of ``bridge``.
    """
    return reference in ("", "default", "bridge", BRIDGE.id, short_id(BRIDGE.id))


def as_shown(network: Network, team: str) -> Network:
    """Returns a network as it is presented to a Docker client of the given team.

    The team's default network for standalone containers gets the name and ID of Docker's ``bridge``. Any other network
    is returned unchanged.
    """
    if network.spec.annotations.name != default_network_name(team):
        return network
    return Network(id=BRIDGE.id, meta=network.meta, spec=BRIDGE.spec, ipam=network.ipam)


def network_document(network: Network) -> Json:
    """Returns a network as ``GET /networks`` lists it."""
    spec = network.spec
    is_local = spec.annotations.name in LOCAL_NETWORKS
    pools = [
        omit_empty(
            {
                "Subnet": pool.subnet,
                "IPRange": pool.ip_range,
                "Gateway": pool.gateway,
                "AuxiliaryAddresses": dict(pool.auxiliary_addresses),
            }
        )
        for pool in network.ipam.pools or spec.ipam.pools
    ]
    return {
        "Name": spec.annotations.name,
        "Id": network.id,
        "Created": timestamp_ms(network.meta.created_at_unix_ms),
        "Scope": "local" if is_local else "swarm",
        "Driver": spec.driver or "overlay",
        "EnableIPv4": not spec.disable_ipv4,
        "EnableIPv6": spec.enable_ipv6,
        "IPAM": {"Driver": "default", "Options": None, "Config": pools},
        "Internal": spec.internal,
        "Attachable": spec.attachable,
        "Ingress": spec.ingress,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": False,
        "Containers": {},
        "Options": _options(network),
        "Labels": dict(spec.annotations.labels),
    }


def swarm_network_document(network: Network) -> Json:
    """Returns a network as it appears in a task's ``NetworksAttachments``."""
    spec = network.spec
    driver = {"Name": spec.driver or "overlay"}
    flags = {
        "IPv6Enabled": spec.enable_ipv6,
        "Internal": spec.internal,
        "Attachable": spec.attachable,
        "Ingress": spec.ingress,
    }
    pools = [
        omit_empty({"Subnet": pool.subnet, "Range": pool.ip_range, "Gateway": pool.gateway})
        for pool in network.ipam.pools
    ]
    return {
        **object_header(network.id, network.meta),
        "Spec": {
            "Name": spec.annotations.name,
            "Labels": dict(spec.annotations.labels),
            "DriverConfiguration": driver,
            **omit_empty(flags),
            "IPAMOptions": {"Driver": {"Name": "default"}},
            "Scope": "swarm",
        },
        "DriverState": {**driver, "Options": _options(network)},
        "IPAMOptions": {"Driver": {"Name": "default"}, "Configs": pools},
    }


def _options(network: Network) -> dict[str, str]:
    spec = network.spec
    options = dict(spec.driver_options)
    if spec.mtu:
        options[MTU_OPTION] = str(spec.mtu)
    if network.vni and spec.driver in {"", "overlay"}:
        options[_VNI_OPTION] = str(network.vni)
    if spec.encrypted:
        options[ENCRYPTED_OPTION] = ""
    return options


def read_network_spec(body: Document) -> tuple[NetworkSpec, list[str]]:
    """Returns the spec for the body of ``POST /networks/create``, and warnings about ignored options.

    Raises:
        InvalidDocumentError: A field is malformed or unsupported.
    """
    if body.flag("Ingress"):
        raise body.error("Ingress", "orch manages the ingress network itself")
    if body.flag("ConfigOnly") or body.child("ConfigFrom").text("Network"):
        key = "ConfigOnly" if body.flag("ConfigOnly") else "ConfigFrom"
        raise body.error(key, "config-only networks are not supported: set the subnet and options on the network")
    spec = NetworkSpec(
        annotations=Annotations(name=body.text("Name"), labels=body.mapping("Labels")),
        driver=body.text("Driver") or "bridge",
        internal=body.flag("Internal"),
        attachable=body.flag("Attachable"),
        disable_ipv4="EnableIPv4" in body and not body.flag("EnableIPv4"),
        ipam=_read_ipam(body.child("IPAM")),
    )
    # Clients of this API version send EnableIPv6=false by default, so false leaves the choice to the cluster.
    spec.enable_ipv6 = body.flag("EnableIPv6") or any(":" in pool.subnet for pool in spec.ipam.pools)
    ignored = list(body.child("IPAM").mapping("Options"))
    for name, value in body.mapping("Options").items():
        if name in {"mtu", MTU_OPTION}:
            if not is_decimal(value) or len(value) > 5:
                raise body.error("Options", f"{value!r} is not a valid MTU")
            spec.mtu = int(value)
        elif name == ENCRYPTED_OPTION:
            set_encryption(spec, value)
        elif spec.driver in DIRECT_DRIVERS or name == CLOUD_METADATA:
            spec.driver_options[name] = value
        else:
            ignored.append(name)
    return spec, [f"the option {name} has no effect" for name in ignored]


def _read_ipam(ipam: Document) -> Ipam | None:
    if ipam.text("Driver") not in {"", "default"}:
        raise ipam.error("Driver", "orch allocates addresses itself: use default")
    pools = [
        IpamPool(
            subnet=pool.text("Subnet"),
            gateway=pool.text("Gateway"),
            ip_range=pool.text("IPRange"),
            auxiliary_addresses=pool.mapping("AuxiliaryAddresses"),
        )
        for pool in ipam.children("Config")
    ]
    return Ipam(driver="default", pools=pools) if pools else None
