"""Gets ``docker stack deploy`` to send the definitions of existing networks, so changes are noticed.

Normally the client lists a stack's networks, and sends nothing about a network whose name it finds. The gateway
recognises a deploy by its first call, ``/info``, which ``docker stack rm`` and ``docker network ls`` do not make. It
then lists the networks under altered names. The client asks to create each one, and the gateway compares the request
with the existing network and answers with that network's ID. See decision 53.
"""

import time
from dataclasses import dataclass, field
from typing import Final
from weakref import WeakKeyDictionary

from aiohttp import web

from orch import FailedPrecondition
from orch_gateway.docker.routing import ApiRequest
from orch_model.labels import NAMESPACE_LABEL
from orch_model.network.new_networks import with_stored_defaults
from orch_proto.objects_pb2 import Network
from orch_proto.specs_pb2 import NetworkSpec, ServiceSpec

#: The longest time between a deploy's ``/info`` and its request for the list of networks. In between, the client only
#: prunes and inspects.
_START_S: Final = 30.0
_ADVICE: Final = "give it another name in the file, or remove the stack first"


@dataclass(slots=True)
class Deploy:
    """The state of a possible ``docker stack deploy`` on one client connection."""

    started_s: float
    #: The stack whose networks the client has listed, or "" if it has not listed any yet.
    stack: str = ""
    #: Warnings that are held until the next service update, because only then does the client print any.
    warnings: list[str] = field(default_factory=list)
    #: For each network that differs from the stack file, by name, a message that describes the difference.
    differences: dict[str, str] = field(default_factory=dict)


DEPLOYS: Final = web.AppKey("stack_deploys", WeakKeyDictionary[object, Deploy])


def note_info(request: ApiRequest) -> None:
    """Records that the Docker CLI has called ``/info``, which may be the start of a stack deploy."""
    if request.http.transport and request.http.headers.get("User-Agent", "").startswith("Docker-Client/"):
        request.http.app[DEPLOYS][request.http.transport] = Deploy(time.monotonic())


def _deploy(request: ApiRequest) -> Deploy:
    """Returns the `Deploy` of the request's connection, or an expired dummy if there is none."""
    transport = request.http.transport
    deploy = request.http.app[DEPLOYS].get(transport) if transport else None
    return deploy or Deploy(started_s=-_START_S)


def hides_names(request: ApiRequest, labels: list[str]) -> bool:
    """Returns whether a network listing belongs to a stack deploy, and so must alter the networks' names.

    `labels` are the request's label filters. On a match, the stack is recorded as the one that this connection deploys,
    so each deploy matches only once.
    """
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
    """Returns whether a network belongs to the stack that is being deployed on the request's connection."""
    stack = _deploy(request).stack
    return bool(stack) and network.spec.annotations.labels.get(NAMESPACE_LABEL) == stack


async def redeploy(request: ApiRequest, network: Network, spec: NetworkSpec, ignored: list[str]) -> None:
    """Updates an existing network's labels from the stack file, and queues warnings about other changes.

    As with ``orch deploy``, the other settings of a network cannot change. `ignored` are warnings about options that
    orch ignores.

    Raises:
        FailedPrecondition: a setting has changed, and the stack has no service whose update could carry the warning.
    """
    client = request.backend.client
    name = spec.annotations.name
    old, new = _settings(network.spec), _settings(with_stored_defaults(spec, network.spec))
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
    """Refuses to create a service on a network that differs from the stack file being deployed.

    A warning would not do, because the client prints none when it creates a service.

    Raises:
        FailedPrecondition: the service would join such a network.
    """
    for attachment in spec.task.networks:
        if why := _deploy(request).differences.get(attachment.target):
            raise FailedPrecondition(f"cannot create service {spec.annotations.name}", why, _ADVICE)


def take_warnings(request: ApiRequest) -> list[str]:
    """Returns and clears the warnings that are queued for the stack deploy on the request's connection."""
    deploy = _deploy(request)
    warnings = deploy.warnings
    deploy.warnings = []
    return warnings


def _settings(spec: NetworkSpec) -> dict[str, object]:
    """Returns the network settings that Docker's client can send, keyed by their names in a stack file."""
    return {
        "driver": spec.driver or "overlay",
        "driver_opts": (dict(spec.driver_options), spec.encrypted, spec.mtu),
        "internal": spec.internal,
        "attachable": spec.attachable,
        "ipam": sorted(pool.subnet for pool in spec.ipam.pools if pool.subnet),
    }
