"""Parses ``ports`` and ``deploy.endpoint_mode``.

Strings such as ``8080:80`` are split by ``syntax.short_forms.parse_ports``.
"""

from typing import Final

from orch_compose.project import Project
from orch_compose.service.networks import predefined_network
from orch_compose.syntax.nodes import MapNode, ScalarNode
from orch_compose.syntax.short_forms import PROTOCOLS, Port, pair_ports, parse_ip_address, parse_ports
from orch_compose.syntax.view import MappingView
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
    PortConfig,
    PublishMode,
)

_PROTOCOL: Final = {"tcp": PORT_PROTOCOL_TCP, "udp": PORT_PROTOCOL_UDP, "sctp": PORT_PROTOCOL_SCTP}
_MODE: Final = {"ingress": PUBLISH_MODE_INGRESS, "host": PUBLISH_MODE_HOST}


def read_endpoint(service: MappingView, deploy: MappingView, project: Project) -> EndpointSpec:
    """Parses a service's ``ports`` and ``deploy.endpoint_mode``.

    A service on the ``host`` or ``none`` network gets no published ports.
    """
    mode = deploy.choice("endpoint_mode", ("vip", "dnsrr", "VIP", "DNSRR"))
    spec = EndpointSpec(mode=ENDPOINT_MODE_DNSRR if mode in ("dnsrr", "DNSRR") else ENDPOINT_MODE_VIP)
    if predefined_network(service, project) in (HOST, NONE):
        return spec
    seen: dict[tuple[int, int, str], tuple[PortConfig, str]] = {}
    for node, path in service.items("ports"):
        if isinstance(node, MapNode):
            ports = _read_long_syntax(MappingView(node, path, project.report))
        elif isinstance(node, ScalarNode):
            ports = _read_short_syntax(node, path, project)
        else:
            ports = []
        project.budget.spend(len(ports), node.mark, "ports")
        for port in ports:
            key = (port.published_port, port.protocol, port.host_ip)
            if port.published_port and key in seen:
                first, first_path = seen[key]
                if first == port:
                    continue
                project.report.error(
                    node.mark,
                    path,
                    f"the port {port.published_port} is published twice",
                    f"{first_path} also publishes it",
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


def _read_short_syntax(node: ScalarNode, path: str, project: Project) -> list[PortConfig]:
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
            "write published:target, such as 8080:80",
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


def _read_long_syntax(view: MappingView) -> list[PortConfig]:
    target = view.integer("target", 1, 65535)
    if target is None:
        if not view.has("target"):
            view.error("target", "target is missing", "the container port is required", "add target:")
        return []
    protocol = view.choice("protocol", (*PROTOCOLS, *(word.upper() for word in PROTOCOLS))) or "tcp"
    mode = _MODE[view.choice("mode", tuple(_MODE)) or "ingress"]
    published = view.scalar("published")
    host_ip = view.text("host_ip") or ""
    is_interface = is_interface_name(host_ip) and host_ip != "localhost"
    try:
        if host_ip and not is_interface:
            host_ip = parse_ip_address(host_ip)
    except ValueError as error:
        view.error("host_ip", str(error), "", "use an IP address or an interface name")
    text = "" if published is None else published.text.strip()
    try:
        ports = pair_ports((target, target), text, protocol.lower(), host_ip)
    except ValueError as error:
        view.error("published", f"{text!r} cannot be published", str(error))
        return []
    return [_config(port, mode, view.text("name") or "", view.text("app_protocol") or "") for port in ports]
