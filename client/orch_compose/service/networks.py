"""Parses a service's ``networks`` and ``network_mode``."""

import ipaddress

from orch_compose.project import DEFAULT_NETWORK, Project
from orch_compose.syntax.view import MappingView
from orch_model.network.features import HOST, NONE
from orch_model.services.pods import SERVICE_PREFIX
from orch_proto.types_pb2 import (
    NetworkAttachmentConfig,
)
from orch_support.text import did_you_mean


def predefined_network(service: MappingView, project: Project) -> str:
    """Returns a service's special network mode, or "" if the service attaches to ordinary networks.

    The mode is ``host``, ``none``, or ``service:FULL_NAME`` for a sidecar. ``host`` and ``none`` can be selected by
    ``network_mode`` or, as in Swarm, by an external network of that name.
    """
    mode = service.text("network_mode")
    if mode and mode.startswith(SERVICE_PREFIX):
        return f"{SERVICE_PREFIX}{project.stack}_{mode.removeprefix(SERVICE_PREFIX)}"
    if mode is not None and not any(service.named("networks")):
        return mode if mode in (HOST, NONE) else ""
    for key, _ in service.named("networks"):
        item = project.networks.get(key)
        if item and item.external and item.name in (HOST, NONE):
            return item.name
    return ""


def _check_exclusive_network(service: MappingView, predefined: str) -> None:
    """Validates a service on the ``host`` or ``none`` network.

    Joining other networks as well is an error, and publishing ports causes a warning.
    """
    if len(list(service.named("networks"))) > 1:
        service.error("networks", f"the network {predefined} cannot be combined with others", "", "remove the others")
    if service.has("ports"):
        why = "the task listens on the node's own addresses" if predefined == HOST else "the task has no network access"
        service.warn("ports", f"ignored with the network {predefined}", why, "remove one of them")


def _fallback_network(service: MappingView, project: Project) -> str:
    """Returns the key of the network that a service joins if it has no ``networks``.

    This is the file's network that ``network_mode`` names, or else ``default``. A ``network_mode`` that orch ignores or
    does not support is reported.
    """
    mode = service.text("network_mode")
    if mode is None:
        return DEFAULT_NETWORK
    ignored = f"{mode!r} is ignored, as in Swarm"
    if mode.startswith("container:"):
        why = "a container is on one node, and tasks may run on any"
        service.error("network_mode", f"{mode!r} is not supported", why, "name a service of this file: service:NAME")
    elif any(service.named("networks")):
        service.warn("network_mode", ignored, "networks is set too", "remove one of them")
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
    """Parses a service's ``networks`` into attachments, sorted by descending priority and then by name.

    Each attachment has the service's `key` and `aliases` as DNS aliases. A service without ``networks`` joins the
    network that its ``network_mode`` names, or the default network. With ``host`` or ``none``, the list is empty.
    """
    predefined = predefined_network(service, project)
    # A sidecar must not have networks. They are returned so that `join_pods` can report the error.
    if predefined.startswith(SERVICE_PREFIX):
        return [NetworkAttachmentConfig(target=name) for name, _ in service.named("networks")]
    fallback = _fallback_network(service, project)
    if predefined:
        _check_exclusive_network(service, predefined)
        return []
    common = list(dict.fromkeys([key, *aliases]))
    result = []
    for name, view in service.named("networks"):
        item = project.networks.get(name)
        if item is None:
            hint = did_you_mean(name, project.networks) or "add it to the top-level `networks:`"
            view.error("", f"the network {name!r} is not defined", "it is not in the top-level `networks:`", hint)
            continue
        if item.external and item.name == "bridge":
            # "bridge" is Docker's name for the default network.
            item, name = project.networks[DEFAULT_NETWORK], DEFAULT_NETWORK  # noqa: PLW2901 -- an alias
        project.used_networks.add(name)
        result.append(
            NetworkAttachmentConfig(
                target=item.name,
                aliases=list(dict.fromkeys([*common, *view.unique_strings("aliases")])),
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
    version = 6 if key == "ipv6_address" else 4
    name = f"IPv{version}"
    parse = ipaddress.IPv6Address if version == 6 else ipaddress.IPv4Address
    try:
        address = str(parse(text))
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
