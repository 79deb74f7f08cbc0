"""Remembers the ports that were sent to the network process, and turns changes into requests. Performs no I/O."""

from collections.abc import Container

from msgspec.structs import replace

from orch_agent.packet_client import JsonObject
from orch_network import protocol

type PortKey = tuple[str, str, int]
type Ports = dict[PortKey, protocol.PublishedPort]


def key_fields(key: PortKey) -> JsonObject:
    """Returns the JSON fields that identify a published port in a request to the network process."""
    host_ip, protocol_name, published = key
    return {"host_ip": host_ip, "protocol": protocol_name, "published": published}


class SentPorts:
    """Remembers the published ports that were sent to the network process, and computes the requests for changes.

    With `forwarded`, another process forwards connections from the host, as in rootless mode. Each port is then opened
    on all of the node's addresses, whatever host address was requested.
    """

    def __init__(self, *, forwarded: bool) -> None:
        self._forwarded = forwarded
        #: The ports of each service, with the host addresses that were originally requested.
        self.by_service: dict[str, Ports] = {}

    def requested(self) -> list[protocol.PublishedPort]:
        """Returns the published ports of all services, with the host addresses that were originally requested."""
        return [port for ports in self.by_service.values() for port in ports.values()]

    def effective(self, network_ids: Container[str] | None = None) -> Ports:
        """Returns the published ports by key as the network process has them, optionally only those on some networks.

        They differ from the requested ports only if they are forwarded, in which case they have no host address.
        """
        ports = (port for port in self.requested() if network_ids is None or port.network_id in network_ids)
        return {port.key: port for port in map(self._effective, ports)}

    def _effective(self, port: protocol.PublishedPort) -> protocol.PublishedPort:
        return replace(port, host_ip="") if self._forwarded else port

    def requests(self, service_id: str, desired: Ports) -> list[tuple[str, JsonObject]]:
        """Returns the (operation, fields) requests that change a service's published ports to `desired`.

        The ports are recorded as sent, so the caller must send the requests to the network process.
        """
        sent = self.by_service.pop(service_id, {})
        # Several host addresses may map to a single forwarded port.
        remaining = {self._effective(port).key for port in desired.values()}
        opened = [self._effective(port).key for port in sent.values()]
        closed = [key for key in opened if key not in remaining]
        # Another service may have taken a port over already.
        others = self.effective() if closed else {}
        requests: list[tuple[str, JsonObject]] = []
        for key in closed:
            if key in others:
                requests.append(_patch_request(others[key]))
            else:
                requests.append((protocol.OP_PORT_REMOVE, key_fields(key)))
        if desired:
            self.by_service[service_id] = desired
        requests += [_patch_request(self._effective(port)) for key, port in desired.items() if sent.get(key) != port]
        return requests


def _patch_request(port: protocol.PublishedPort) -> tuple[str, JsonObject]:
    return protocol.OP_PORT_PATCH, {"port": protocol.to_json(port)}
