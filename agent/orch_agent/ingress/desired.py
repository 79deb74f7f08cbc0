"""Turns assignments into what HAProxy should have. Performs no I/O.

Everything here ends up in runtime commands, where a semicolon or a newline starts another command. Whatever does not
have the expected form is therefore left out, although the managers have checked it.
"""

from __future__ import annotations

import hashlib
import ipaddress
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from orch_agent.ingress import front_rules
from orch_agent.network.desired_state import target_port
from orch_agent.network.route_endpoints import RouteEndpoint
from orch_model.ingress.syntax import is_valid_host, is_valid_path, is_wildcard, route_name
from orch_proto import defaults
from orch_proto import dispatcher_pb2 as dispatcher
from orch_proto.types_pb2 import ROUTE_PROTOCOL_H2C, Route

MAX_WEIGHT: Final = 256
_WORD: Final = re.compile(r"[-_A-Za-z0-9]{1,128}")
_PEM_BLOCK: Final = re.compile(r"-----BEGIN ([A-Z ]+)-----\n(?:[A-Za-z0-9+/=]+\n)+-----END \1-----")
#: A command must fit in HAProxy's buffer.
MAX_PATH_LENGTH: Final = 2048
_H2C_SUFFIX: Final = ".h2c"


class RouteKey(NamedTuple):
    """Identifies the route of a backend."""

    service_id: str
    host: str
    path: str


class ServerKey(NamedTuple):
    """Identifies a server. A restarted agent reads these fields back from the server's name."""

    service_id: str
    task_id: str
    spec_version: int
    port: int
    is_h2c: bool = False

    @property
    def name(self) -> str:
        """The server's name in HAProxy."""
        suffix = _H2C_SUFFIX if self.is_h2c else ""
        return f"{self.service_id}.{self.task_id}.{self.spec_version}.{self.port}{suffix}"

    @classmethod
    def parse(cls, name: str) -> ServerKey:
        """Reads a name. Raises ValueError if it is not that of a server."""
        service_id, task_id, spec_version, port = name.removesuffix(_H2C_SUFFIX).split(".")
        return cls(service_id, task_id, int(spec_version), int(port), name.endswith(_H2C_SUFFIX))


def valid_routes(service: dispatcher.ServiceEndpoints) -> dict[RouteKey, Route]:
    """Returns the routes of a service that are safe to send to HAProxy."""
    if not _WORD.fullmatch(service.service_id):
        return {}
    return {RouteKey(service.service_id, route.host, route.path): route for route in service.routes if _is_safe(route)}


def _is_safe(route: Route) -> bool:
    has_safe_path = is_valid_path(route.path) and len(route.path) <= MAX_PATH_LENGTH
    if not is_valid_host(route.host) or not has_safe_path:
        return False
    if route.redirect:
        return is_valid_host(route.redirect) and not is_wildcard(route.redirect)
    return bool(route.port)


def valid_endpoints(endpoints: Sequence[RouteEndpoint]) -> list[RouteEndpoint]:
    """Returns the tasks whose IDs are safe to send to HAProxy."""
    return [endpoint for endpoint in endpoints if _WORD.fullmatch(endpoint.task_id)]


def port_of(route: Route, endpoint: RouteEndpoint, service: dispatcher.ServiceEndpoints) -> int:
    """Returns the port at which a task takes a route's requests, or 0 if it takes none."""
    return target_port(service, endpoint.spec_version, route_name(route), route.port)


def speaks_h2c(route: Route, endpoint: RouteEndpoint, service: dispatcher.ServiceEndpoints) -> bool:
    """Returns whether a task takes a route's requests over HTTP/2."""
    protocol = route.protocol
    if endpoint.spec_version in service.targets:
        protocol = service.targets[endpoint.spec_version].protocols.get(route_name(route), protocol)
    return protocol == ROUTE_PROTOCOL_H2C


def weights(endpoints: Sequence[RouteEndpoint], canary: dispatcher.CanaryShare | None) -> dict[str, int]:
    """Returns the weights of the tasks that get requests, by ID. Tasks on silent nodes are a last resort."""
    usable = [endpoint for endpoint in endpoints if not endpoint.is_silent] or endpoints
    if canary is None:
        return {each.task_id: 1 for each in usable}
    new = [each.task_id for each in usable if each.spec_version != canary.stable_revision]
    old = [each.task_id for each in usable if each.spec_version == canary.stable_revision]
    if not new or not old:
        return dict.fromkeys(new + old, 1)
    if not 0 < canary.traffic < 1:
        return dict.fromkeys(new if canary.traffic >= 1 else old, 1)
    # Weights are small integers, so the total of each group is rounded, rather than the weight of each task.
    # The heavy group has more traffic for each task, and gets weights near the maximum for the best precision.
    light, heavy = new, old
    ratio = canary.traffic / (1 - canary.traffic)
    if ratio * len(heavy) > len(light):
        light, heavy = old, new
        ratio = 1 / ratio
    light_total = max(1, int(MAX_WEIGHT * len(heavy) * ratio))
    heavy_total = round(min(MAX_WEIGHT * len(heavy), light_total / ratio))
    return _divide(light_total, light) | _divide(heavy_total, heavy)


def _divide(total: int, task_ids: list[str]) -> dict[str, int]:
    """Divides a weight as evenly as integers allow. Tasks that get nothing are left out."""
    shares = {task_id: (total + index) // len(task_ids) for index, task_id in enumerate(sorted(task_ids))}
    return {task_id: weight for task_id, weight in shares.items() if weight}


def settings(ingress: dispatcher.AssignedIngress, *, is_ready: bool = False) -> dict[str, str]:
    """Returns the entries of the map of settings."""
    entries = {"access_log": "on"} if ingress.access_log else {}
    if is_ready:
        entries[front_rules.READY] = "on"
    if _WORD.fullmatch(ingress.acme_thumbprint):
        entries["thumbprint"] = ingress.acme_thumbprint
    return entries


def trusted_ranges(ingress: dispatcher.AssignedIngress, network_sources: Iterable[str] = ()) -> dict[str, str]:
    """Returns the entries of the map of trusted proxies, given the addresses of the trusted networks.

    Balancers come first. While one counted as an HTTP proxy, its clients could forge their addresses.
    """
    entries = dict.fromkeys(_ranges(ingress.proxy_protocol_sources), front_rules.BALANCER)
    for subnet in _ranges(ingress.trusted_proxies):
        entries.setdefault(subnet, front_rules.HTTP_PROXY)
    return entries | dict.fromkeys(_ranges(network_sources), front_rules.NETWORK)


def _ranges(texts: Iterable[str]) -> Iterator[str]:
    for text in texts:
        with suppress(ValueError):
            if "%" not in text:  # any text may follow as an IPv6 zone
                yield address_pattern(text)


def address_pattern(text: str) -> str:
    """Writes an IPv4 range in its mapped form. Otherwise HAProxy would also match 6to4 addresses against it."""
    subnet = ipaddress.ip_network(text, strict=False)
    return str(subnet) if subnet.version == 6 else f"::ffff:{subnet.network_address}/{96 + subnet.prefixlen}"


def certificate_file(host: str, pem: bytes) -> tuple[str, str] | None:
    """Returns a file name that depends on the content, and the text of the PEM blocks. None if they are not valid."""
    text = "\n".join(filter(None, map(str.strip, pem.decode("ascii", "replace").splitlines())))
    text = "".join(f"{block[0]}\n" for block in _PEM_BLOCK.finditer(text))
    if not is_valid_host(host) or not 0 < len(text) <= defaults.OWN_CERTIFICATE_BYTES:
        return None
    return f"{hashlib.sha256((host + text).encode()).hexdigest()[:32]}.pem", text
