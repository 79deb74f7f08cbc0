"""Converts the node's assignments into HAProxy's desired state: routes, servers, weights and settings.

This module performs no I/O. Its results end up in commands of HAProxy's runtime API, where a semicolon or a newline
would inject another command. Any value without the expected form is therefore left out, although the managers have
already validated it.
"""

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
#: The longest path of a route or an access rule. The command that contains it must fit in HAProxy's buffer.
MAX_PATH_LENGTH: Final = 2048
_H2C_SUFFIX: Final = ".h2c"


class RouteKey(NamedTuple):
    """Identifies a route of a service. Each route has its own backend in HAProxy."""

    service_id: str
    host: str
    path: str


class ServerKey(NamedTuple):
    """Identifies an HAProxy server, which stands for one port of one task in a route's backend.

    All fields are encoded in the server's name, so a restarted agent can read them back from HAProxy.
    """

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
        """Parses a server's name in HAProxy back into its key. Raises ValueError if the name has another form."""
        service_id, task_id, spec_version, port = name.removesuffix(_H2C_SUFFIX).split(".")
        return cls(service_id, task_id, int(spec_version), int(port), name.endswith(_H2C_SUFFIX))


def valid_routes(service: dispatcher.ServiceEndpoints) -> dict[RouteKey, Route]:
    """Returns a service's routes by key, without those that are malformed and so unsafe to send to HAProxy."""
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
    """Returns the endpoints whose task IDs are well formed, and so safe to use in HAProxy commands."""
    return [endpoint for endpoint in endpoints if _WORD.fullmatch(endpoint.task_id)]


def port_of(route: Route, endpoint: RouteEndpoint, service: dispatcher.ServiceEndpoints) -> int:
    """Returns the port on which a task serves a route, or 0 if the task's revision does not serve that route."""
    return target_port(service, endpoint.spec_version, route_name(route), route.port)


def speaks_h2c(route: Route, endpoint: RouteEndpoint, service: dispatcher.ServiceEndpoints) -> bool:
    """Returns whether a task's revision expects a route's requests over HTTP/2 without TLS (h2c)."""
    protocol = route.protocol
    if endpoint.spec_version in service.targets:
        protocol = service.targets[endpoint.spec_version].protocols.get(route_name(route), protocol)
    return protocol == ROUTE_PROTOCOL_H2C


def weights(endpoints: Sequence[RouteEndpoint], canary: dispatcher.CanaryShare | None) -> dict[str, int]:
    """Returns the load-balancing weights of a route's tasks, by task ID. Tasks that get no requests are left out.

    All weights are equal, unless `canary` gives the new revision a share of the traffic. Tasks on nodes that do not
    answer pings are used only if there are no other tasks.
    """
    usable = [endpoint for endpoint in endpoints if not endpoint.is_silent] or endpoints
    if canary is None:
        return {each.task_id: 1 for each in usable}
    new = [each.task_id for each in usable if each.spec_version != canary.stable_revision]
    old = [each.task_id for each in usable if each.spec_version == canary.stable_revision]
    if not new or not old:
        return dict.fromkeys(new + old, 1)
    if not 0 < canary.traffic < 1:
        return dict.fromkeys(new if canary.traffic >= 1 else old, 1)
    # Weights are small integers, so the total of each group is rounded, rather than the weight of each task. The heavy
    # group is the one with more traffic per task. It gets weights near the maximum, for the best precision.
    light, heavy = new, old
    ratio = canary.traffic / (1 - canary.traffic)
    if ratio * len(heavy) > len(light):
        light, heavy = old, new
        ratio = 1 / ratio
    light_total = max(1, int(MAX_WEIGHT * len(heavy) * ratio))
    heavy_total = round(min(MAX_WEIGHT * len(heavy), light_total / ratio))
    return _divide(light_total, light) | _divide(heavy_total, heavy)


def _divide(total: int, task_ids: list[str]) -> dict[str, int]:
    """Divides a total weight among tasks as evenly as integers allow. Tasks whose share is 0 are left out."""
    shares = {task_id: (total + index) // len(task_ids) for index, task_id in enumerate(sorted(task_ids))}
    return {task_id: weight for task_id, weight in shares.items() if weight}


def settings(ingress: dispatcher.AssignedIngress, *, is_ready: bool = False) -> dict[str, str]:
    """Returns the entries of HAProxy's settings map: the access log switch, readiness and the ACME thumbprint."""
    entries = {"access_log": "on"} if ingress.access_log else {}
    if is_ready:
        entries[front_rules.READY] = "on"
    if _WORD.fullmatch(ingress.acme_thumbprint):
        entries["thumbprint"] = ingress.acme_thumbprint
    return entries


def trusted_ranges(ingress: dispatcher.AssignedIngress, network_sources: Iterable[str] = ()) -> dict[str, str]:
    """Returns the entries of HAProxy's map of trusted proxies: each trusted IP range, with the kind of proxy in it.

    `network_sources` has the addresses from which the tasks of trusted networks connect.

    Load balancers that use the PROXY protocol come first, so that they are applied first. If such a balancer counted as
    an HTTP proxy even briefly, its clients could forge their addresses.
    """
    entries = dict.fromkeys(_ranges(ingress.proxy_protocol_sources), front_rules.BALANCER)
    for subnet in _ranges(ingress.trusted_proxies):
        entries.setdefault(subnet, front_rules.HTTP_PROXY)
    return entries | dict.fromkeys(_ranges(network_sources), front_rules.NETWORK)


def _ranges(texts: Iterable[str]) -> Iterator[str]:
    for text in texts:
        with suppress(ValueError):
            if "%" not in text:  # Arbitrary text may follow "%" as an IPv6 zone, and could inject a command.
                yield address_pattern(text)


def address_pattern(text: str) -> str:
    """Returns an IP range as an address pattern for HAProxy, with IPv4 ranges in the IPv4-mapped IPv6 form.

    HAProxy would match 6to4 addresses against a plain IPv4 range too.
    """
    subnet = ipaddress.ip_network(text, strict=False)
    return str(subnet) if subnet.version == 6 else f"::ffff:{subnet.network_address}/{96 + subnet.prefixlen}"


def certificate_file(host: str, pem: bytes) -> tuple[str, str] | None:
    """Returns the file name and text under which HAProxy gets a host's certificate.

    The text has only the PEM blocks of `pem`, and the name is a hash of the host and the text. The result is None if
    the host is invalid, or the PEM blocks are missing or too large.
    """
    text = "\n".join(filter(None, map(str.strip, pem.decode("ascii", "replace").splitlines())))
    text = "".join(f"{block[0]}\n" for block in _PEM_BLOCK.finditer(text))
    if not is_valid_host(host) or not 0 < len(text) <= defaults.OWN_CERTIFICATE_BYTES:
        return None
    return f"{hashlib.sha256((host + text).encode()).hexdigest()[:32]}.pem", text
