"""How a deploy describes published ports."""

from orch_cli.output.publishing import address_note, publishing_lines
from orch_proto.types_pb2 import Endpoint
from support.compose.loading import service


def test_deploy_describes_client_addresses() -> None:
    """Each publishing mode gets a line, and the remark about the default mode appears once for all services."""
    spec = service("ports: ['80:80', '53:53/udp', {target: 25, published: 25, mode: host}]").endpoint
    endpoint = Endpoint(spec=spec, ports=spec.ports)
    on_task_nodes, everywhere = publishing_lines("web", endpoint)
    assert on_task_nodes == "web: *:25->25/tcp on nodes with a task; tasks see the client's address"
    assert everywhere == "web: *:80->80/tcp, *:53->53/udp on every node"
    assert address_note([endpoint, endpoint]).count("client's address") == 1
    assert address_note([Endpoint(ports=spec.ports[2:]), Endpoint()]) == ""
    assert publishing_lines("web", Endpoint()) == []


def test_the_proxy_protocol_is_for_tcp() -> None:
    """The PROXY protocol applies only to TCP ports."""
    spec = service("ports: ['80:80', '53:53/udp']\nx-orch: {proxy_protocol: v2}").endpoint
    tcp, udp = publishing_lines("web", Endpoint(spec=spec, ports=spec.ports))
    assert tcp == "web: *:80->80/tcp on every node; tasks receive the client's address (PROXY protocol v2)"
    assert "53/udp" in udp
