"""Makes ``docker stack deploy`` reveal the networks of its file (decision 53).

The client lists a stack's networks and sends nothing about those whose names it finds. It is recognised by its first
call, ``/info``, which ``docker stack rm`` and ``docker network ls`` do not make. It then gets the networks under other
names, asks to create each, and is answered with the existing one.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

from aiohttp import web

from orch import FailedPrecondition
from orch_gateway.docker.routing import ApiRequest
from orch_model.labels import NAMESPACE_LABEL
from orch_proto.objects_pb2 import Network
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec

#: The longest time from ``/info`` to the list of networks. In between, the client only prunes and inspects.
_START_S: Final = 30.0
_ADVICE: Final = "give it another name in the file, or remove the stack first"


@dataclass(slots=True)
class Deploy:
    """What is known about the command on one connection."""

    started_s: float
    #: The stack whose networks it has listed.
    stack: str = ""
    #: The client prints warnings only after it has updated a service, so they wait for that.
    warnings: list[str] = field(default_factory=list)
    #: Why a network differs from the file, by its name.
    differences: dict[str, str] = field(default_factory=dict)


DEPLOYS: Final = web.AppKey("stack_deploys", WeakKeyDictionary[object, Deploy])


def note_info(request: ApiRequest) -> None:
    """Records that a deploy may have begun on this connection."""
    if request.http.transport and request.http.headers.get("User-Agent", "").startswith("Docker-Client/"):
        request.http.app[DEPLOYS][request.http.transport] = Deploy(time.monotonic())


def _deploy(request: ApiRequest) -> Deploy:
    """Returns the deploy on this connection, or a blank one that began too long ago to have any effect."""
    transport = request.http.transport
    deploy = request.http.app[DEPLOYS].get(transport) if transport else None
    return deploy or Deploy(started_s=-_START_S)


def hides_names(request: ApiRequest, labels: list[str]) -> bool:
    """Returns whether a list of networks with these label filters is the one that a deploy asks for."""
    deploy = _deploy(request)
    if len(labels) != 1:
        return False
    key, _, stack = labels[0].partition("=")
    expects_list = not deploy.stack and time.monotonic() - deploy.started_s < _START_S
    if key != NAMESPACE_LABEL or not expects_list:
        return False
    deploy.stack = stack
    return True


def is_redeployed(request: ApiRequest, network: Network) -> bool:
    """Returns whether a network belongs to the stack that this connection deploys."""
    stack = _deploy(request).stack
    return bool(stack) and network.spec.annotations.labels.get(NAMESPACE_LABEL) == stack


async def redeploy(request: ApiRequest, network: Network, spec: NetworkSpec, ignored: list[str]) -> None:
    """Applies the labels of a network, and reports the changes that cannot be applied, as ``orch deploy`` does.

    Raises:
        FailedPrecondition: A setting has changed, and no service of the stack could carry the warning.
    """
    client = request.backend.client
    name = spec.annotations.name
    old, new = _settings(network.spec), _settings(spec)
    if changed := ", ".join(key for key in old if old[key] != new[key]):
        why = f"{changed} of a network cannot change"
        if all(each.pending_delete for each in await client.services.list(stack=network.stack_id)):
            raise FailedPrecondition(f"network {name} exists", why, f"remove it first: docker network rm {name}")
        why = _deploy(request).differences[name] = f"network {name} is unchanged: {why}"
        _deploy(request).warnings.append(f"{why}; {_ADVICE}")
    _deploy(request).warnings.extend(f"network {name}: {warning}" for warning in ignored)
    if spec.annotations.labels != network.spec.annotations.labels:
        await client.networks.set_labels(network, spec.annotations.labels)


def check_new_service(request: ApiRequest, spec: ServiceSpec) -> None:
    """Refuses a service whose network differs from the file, because the client prints no warning for a new one.

    Raises:
        FailedPrecondition: It would join such a network.
    """
    for attachment in spec.task.networks:
        if why := _deploy(request).differences.get(attachment.target):
            raise FailedPrecondition(f"cannot create service {spec.annotations.name}", why, _ADVICE)


def take_warnings(request: ApiRequest) -> list[str]:
    """Returns the warnings that have not been shown yet."""
    deploy = _deploy(request)
    warnings = deploy.warnings
    deploy.warnings = []
    return warnings


def _settings(spec: NetworkSpec) -> dict[str, object]:
    """Returns what Docker's client can say about a network, by the keys of the stack file."""
    return {
        "driver": spec.driver or "overlay",
        "driver_opts": (dict(spec.driver_options), spec.encrypted, spec.mtu),
        "internal": spec.internal,
        "attachable": spec.attachable,
        "ipam": sorted(pool.subnet for pool in spec.ipam.pools if pool.subnet),
    }
