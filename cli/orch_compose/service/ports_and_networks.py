"""Parses a service's ``networks`` and ``network_mode``."""

from __future__ import annotations

import ipaddress
from typing import Final

from orch_compose.project import DEFAULT_NETWORK, Project
from orch_compose.syntax.nodes import MapNode, ScalarNode
from orch_compose.syntax.report import nearest
from orch_compose.syntax.short_forms import PROTOCOLS, Port, check_address, pair_ports, parse_port_range, parse_ports
from orch_compose.syntax.view import MappingView, variable_hint
from orch_model.network.features import HOST, NONE
from orch_model.network.published_ports import is_interface_name
from orch_proto.types_pb2 import (
    ENDPOINT_MODE_DNSRR,
    ENDPOINT_MODE_VIP,
    PORT_PROTOCOL_SCTP,
    PORT_PROTOCOL_TCP,
    PORT_PROTOCOL_UDP,
    PUBLISH_MODE_HOST,
    PUBLISH_MODE_INGRESS,
    EndpointSpec,
    NetworkAttachmentConfig,
    PortConfig,
    PublishMode,
)

_PROTOCOL: Final = {"tcp": PORT_PROTOCOL_TCP, "udp": PORT_PROTOCOL_UDP, "sctp": PORT_PROTOCOL_SCTP}
_PROXY_VERSION: Final = {"v1": 1, "v2": 2}
_MODE: Final = {"ingress": PUBLISH_MODE_INGRESS, "host": PUBLISH_MODE_HOST}


def predefined_network(service: MappingView, project: Project) -> str:
    """Returns ``host`` or ``none`` if the service uses that network, otherwise an empty string.

    Both can be selected by ``network_mode`` or, as in Swarm, by an external network of that name.
    """
    mode = service.text("network_mode")
    if mode is not None and not any(service.named("networks")):
        return mode if mode in (HOST, NONE) else ""
    items = (project.networks.get(name) for name, _ in service.named("networks"))
    return next((item.name for item in items if item is not None and item.external and item.name in (HOST, NONE)), "")


def _check_alone(service: MappingView, predefined: str) -> None:
    """Rejects other networks, and warns about published ports, when ``host`` or ``none`` is used."""
    if len(list(service.named("networks"))) > 1:
        service.error("networks", f"the network {predefined} cannot be combined with others", "", "remove the others")
    if service.has("ports"):
        why = "the task listens on the node's own addresses" if predefined == HOST else "the task has no network access"
        service.warn("ports", f"ignored with the network {predefined}", why, "remove one of them")


def _network_of_mode(service: MappingView, project: Project) -> str:
    """Returns the key of the network that a service without ``networks`` joins, and warns if its mode is ignored."""
    mode = service.text("network_mode")
    if mode is None:
        return DEFAULT_NETWORK
    ignored = f"{mode!r} is ignored, as in Swarm"
    if any(service.named("networks")):
        service.warn("network_mode", ignored, "networks is set too", "remove one of them")
    elif mode.startswith(("service:", "container:")):
        other = mode.partition(":")[2]
        why = f"the service joins the default network, and its traffic does NOT go through {other}"
        service.warn("network_mode", ignored, why, f"connect to {other} by name instead of localhost")
    elif mode not in (HOST, NONE, "bridge", "default"):
        for key, item in project.networks.items():
            if mode in (key, item.name):
                return key
        hint = f"to join an existing network, add `networks: {{{mode}: {{external: true}}}}` at the top level"
        service.warn("network_mode", ignored, "the file has no such network, so the default network is used", hint)
    return DEFAULT_NETWORK


def read_attachments(
    service: MappingView, key: str, project: Project, aliases: list[str]
) -> list[NetworkAttachmentConfig]:
    """Returns the service's network attachments, each with ``aliases``. Falls back to the default network."""
    fallback = _network_of_mode(service, project)
    predefined = predefined_network(service, project)
    if predefined:
        _check_alone(service, predefined)
        return []
    common = list(dict.fromkeys([key, *aliases]))
    result = []
    for name, view in service.named("networks"):
        item = project.networks.get(name)
        if item is None:
            hint = nearest(name, project.networks) or "add it to the top-level `networks:`"
            view.error("", f"the network {name!r} is not defined", "it is not in the top-level `networks:`", hint)
            continue
        if item.external and item.name == "bridge":
            # "bridge" is Docker's name for the default network.
            item, name = project.networks[DEFAULT_NETWORK], DEFAULT_NETWORK  # noqa: PLW2901 -- read as another
        project.used_networks.add(name)
        result.append(
            NetworkAttachmentConfig(
                target=item.name,
                aliases=list(dict.fromkeys([*common, *view.unique_words("aliases")])),
                ipv4_address=_fixed_address(view, "ipv4_address", service, project, name),
                ipv6_address=_fixed_address(view, "ipv6_address", service, project, name),
                priority=view.integer("priority", -(2**31), 2**31 - 1) or 0,
            )
        )
    if not result:
        project.used_networks.add(fallback)
        result.append(NetworkAttachmentConfig(target=project.networks[fallback].name, aliases=common))
    return sorted(result, key=lambda attachment: (-attachment.priority, attachment.target))


def _fixed_address(view: MappingView, key: str, service: MappingView, project: Project, network: str) -> str:
    text = view.text(key)
    if text is None:
        return ""
    name, version = ("IPv6", 6) if key == "ipv6_address" else ("IPv4", 4)
    try:
        address = str((ipaddress.IPv6Address if version == 6 else ipaddress.IPv4Address)(text))
    except ValueError as error:
        view.error(key, f"{text!r} is not a valid {name} address", str(error))
        return ""
    deploy = service.view("deploy")
    replicas = "one on every node" if deploy.text("mode") in ("global", "global-job") else deploy.integer("replicas")
    item = project.networks[network]
    if replicas not in (None, 0, 1):
        why = f"a fixed address needs one replica, and the service has {replicas}"
        hint = "remove it, and use the service's name"
    elif not item.external and version not in item.subnets:
        why = f"a fixed address needs a subnet, and the network {network} has no {name} one"
        hint = f"add ipam.config with one to networks.{network}"
    else:
        return address
    view.warn(key, "ignored, as in Swarm", why, hint)
    return ""


def read_endpoint(service: MappingView, deploy: MappingView, project: Project) -> EndpointSpec:
    """Returns the service's published ports and endpoint mode."""
    mode = deploy.choice("endpoint_mode", ("vip", "dnsrr", "VIP", "DNSRR"))
    proxy_protocol = service.view("x-orch").choice("proxy_protocol", tuple(_PROXY_VERSION))
    spec = EndpointSpec(
        mode=ENDPOINT_MODE_DNSRR if (mode or "").lower() == "dnsrr" else ENDPOINT_MODE_VIP,
        proxy_protocol=_PROXY_VERSION.get(proxy_protocol or "", 0),
    )
    if predefined_network(service, project):
        return spec
    seen: dict[tuple[int, int, str], tuple[PortConfig, str]] = {}
    for node, path in service.items("ports"):
        if isinstance(node, MapNode):
            ports = _long(MappingView(node, path, project.report))
        elif isinstance(node, ScalarNode):
            ports = _short(node, path, project)
        else:
            ports = []
        project.budget.spend(len(ports), node.mark, "ports")
        for port in ports:
            key = (port.published_port, port.protocol, port.host_ip)
            if port.published_port and key in seen:
                if seen[key][0] == port:
                    continue
                project.report.error(
                    node.mark,
                    path,
                    f"the port {port.published_port} is published twice",
                    f"{seen[key][1]} also publishes it",
                    "remove one",
                )
                continue
            seen[key] = (port, path)
            if port.mode == PUBLISH_MODE_INGRESS and spec.mode == ENDPOINT_MODE_DNSRR:
                project.report.error(
                    node.mark,
                    path,
                    "a service with endpoint_mode dnsrr cannot publish in ingress mode",
                    "it has no virtual IP",
                    "use mode: host, or endpoint_mode: vip",
                )
            spec.ports.append(port)
    return spec


def _short(node: ScalarNode, path: str, project: Project) -> list[PortConfig]:
    if isinstance(node.value, bool | float):
        project.report.error(
            node.mark, path, f"{node.text} is not a valid port", "expected an integer or a string", "quote it"
        )
        return []
    try:
        ports = parse_ports(node.text if isinstance(node.value, str) else str(node.value))
    except ValueError as error:
        project.report.error(
            node.mark,
            path,
            f"{node.text!r} is not a valid port",
            str(error),
            variable_hint(node) or "write published:target, such as 8080:80",
        )
        return []
    return [_config(port, PUBLISH_MODE_INGRESS) for port in ports]


def _config(port: Port, mode: PublishMode.ValueType, name: str = "", app_protocol: str = "") -> PortConfig:
    return PortConfig(
        name=name,
        protocol=_PROTOCOL[port.protocol],
        target_port=port.target,
        published_port=port.published,
        mode=mode,
        host_ip=port.host_ip,
        app_protocol=app_protocol,
    )


def _long(view: MappingView) -> list[PortConfig]:
    target = view.integer("target", 1, 65535)
    if target is None:
        if not view.has("target"):
            view.error("target", "target is missing", "the container port is required", "add target:")
        return []
    protocol = view.choice("protocol", (*PROTOCOLS, *(word.upper() for word in PROTOCOLS))) or "tcp"
    mode = _MODE[view.choice("mode", tuple(_MODE)) or "ingress"]
    published = view.scalar("published")
    host_ip = view.text("host_ip") or ""
    try:
        if host_ip and (host_ip == "localhost" or not is_interface_name(host_ip)):
            host_ip = check_address(host_ip)
    except ValueError as error:
        view.error("host_ip", str(error), "", "use an IP address or an interface name")
    text = "" if published is None else published.text.strip()
    try:
        if text not in ("", "0"):
            parse_port_range(text)
        ports = pair_ports((target, target), text, protocol.lower(), host_ip)
    except ValueError as error:
        view.error("published", f"{text!r} cannot be published", str(error))
        return []
    return [_config(port, mode, view.text("name") or "", view.text("app_protocol") or "") for port in ports]
