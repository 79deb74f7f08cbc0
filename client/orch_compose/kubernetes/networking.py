"""Translates a service's DNS names, published ports and routes into Kubernetes Services and Ingresses."""

import re
from collections.abc import Sequence
from typing import Final

from orch_compose.kubernetes.translation import Table, Translation, compact, take
from orch_model.enums import enum_word
from orch_proto import types_pb2 as types
from orch_proto.specs_pb2 import ServiceSpec

_SERVICE_NAME: Final = re.compile(r"[a-z]([-a-z0-9]{0,61}[a-z0-9])?")


def add_names(out: Translation, members: Sequence[ServiceSpec], selector: Table) -> None:
    """Adds a headless Service for each DNS name of a pod: the names of its members, and their network aliases.

    A headless Service resolves directly to the ready pods, so it needs no list of ports. A name that is invalid on
    Kubernetes, or belongs to another service, gets a note instead.
    """
    own = {out.name("service", spec.annotations.name): spec.annotations.name for spec in members}
    others = {out.name("service", spec.annotations.name) for spec in out.stack.services} - own.keys()
    aliases = [alias.lower() for item in members[0].task.networks for alias in take(item, "aliases")]
    for spec in members:
        take(spec.endpoint, "mode")
    keys = [out.key(full_name).lower() for full_name in own.values()]
    for name in dict.fromkeys((*own, *keys, *aliases)):
        if _SERVICE_NAME.fullmatch(name) and name not in others:
            out.add("v1", "Service", name, spec={"clusterIP": "None", "selector": selector})
        else:
            out.note(members[0].annotations.name, f"the name {name} does not reach it: use {next(iter(own))}")


def add_ports(out: Translation, spec: ServiceSpec, selector: Table) -> list[Table]:
    """Translates a service's published ports, adding a LoadBalancer Service for those in ingress mode.

    Returns:
        The container's ``ports`` entries, with ``hostPort``, for the ports that are in host mode or bound to an
        address.
    """
    balanced = []
    own = []
    taken = set()
    for port in sorted(spec.endpoint.ports, key=lambda port: not port.published_port):  # explicit port numbers first
        protocol = enum_word(types.PortProtocol, take(port, "protocol", types.PORT_PROTOCOL_TCP)).upper()
        target = take(port, "target_port")
        published = take(port, "published_port", target)
        mode = take(port, "mode")
        address = take(port, "host_ip")
        key = (address, published, protocol)
        if key in taken:
            out.note(spec.annotations.name, f"only one port can be published as {published}/{protocol.lower()}")
        elif mode == types.PUBLISH_MODE_HOST or address:  # A load balancer would make a port on 127.0.0.1 public.
            own.append(compact(containerPort=target, hostPort=published, protocol=protocol, hostIP=address))
        else:
            entry = {"name": f"{protocol.lower()}-{published}", "port": published, "targetPort": target}
            balanced.append(compact(**entry, protocol=protocol, appProtocol=take(port, "app_protocol")))
        taken.add(key)
    if balanced:
        name = out.name("service", f"{spec.annotations.name}:published")
        out.add("v1", "Service", name, spec={"type": "LoadBalancer", "selector": selector, "ports": balanced})
    return own


def add_ingress(out: Translation, spec: ServiceSpec, selector: Table) -> None:
    """Adds an Ingress for a service's routes, and the Kubernetes Service that is its backend.

    Redirects and routes whose host has access rules are left out with a note, because an Ingress can express neither.
    """
    full_name = spec.annotations.name
    rules = []
    tls = {}
    ports = set()
    backend = out.name("service", f"{full_name}:http")
    for route in spec.endpoint.routes:
        host = take(route, "host")
        path = take(route, "path")
        port = take(route, "port")
        certificate = take(route, "certificate")
        if protected := out.protected_hosts.get(host):
            route.Clear()
            out.note(
                full_name,
                f"the route {host}{path} is left out: an Ingress would serve {protected} without its access rules",
            )
            continue
        if take(route, "redirect"):
            out.note(full_name, f"the route {host}{path} is left out: an Ingress cannot redirect")
            continue
        if not port:
            port = 80
            out.note(full_name, f"the route {host}{path} goes to port 80: if that is wrong, give the route a port")
        ports.add(port)
        target = {"service": {"name": backend, "port": {"number": port}}}
        rules.append(
            {"host": host, "http": {"paths": [{"path": path or "/", "pathType": "Prefix", "backend": target}]}}
        )
        tls[host] = out.name("secret", f"{certificate or host}:tls")
        out.steps.append(f"kubectl -n {out.namespace} create secret tls {tls[host]} --cert=FILE --key=FILE")
    if rules:
        entries = [{"name": f"http-{port}", "port": port} for port in sorted(ports)]
        out.add("v1", "Service", backend, spec={"selector": selector, "ports": entries})
        body = {"tls": [{"hosts": [host], "secretName": name} for host, name in tls.items()], "rules": rules}
        out.add("networking.k8s.io/v1", "Ingress", out.name("service", full_name), spec=body)
        out.note(full_name, "its routes need an ingress controller, and nothing renews their certificates")
