"""Helpers that follow the references from services and task specs to networks, secrets and configs."""

from collections.abc import Sequence

from orch_manager.store.tables import StoreReader
from orch_model.access.teams import starts_with_team
from orch_model.ingress.access_rules import with_wildcard_served_hosts
from orch_model.ingress.route_secrets import route_secrets
from orch_model.ingress.routes_and_ports import claimed_routes, routes_among
from orch_model.network.ingress import INGRESS_NAME, uses_ingress
from orch_model.services.secret_variables import secret_references
from orch_proto.objects_pb2 import Config, Network, Secret, Service, Stack
from orch_proto.specs_pb2 import ServiceSpec, TaskSpec
from orch_proto.types_pb2 import NetworkAttachmentConfig, Route


def copy_spec(spec: ServiceSpec) -> ServiceSpec:
    """Returns an editable copy of a spec."""
    copied = ServiceSpec()
    copied.CopyFrom(spec)
    return copied


def find_ingress(reader: StoreReader) -> Network | None:
    """Returns the ingress network, which exists only while it is in use."""
    return next(iter(reader.find(Network, name=INGRESS_NAME)), None)


def joined_networks(reader: StoreReader, spec: TaskSpec) -> Sequence[NetworkAttachmentConfig]:
    """Returns the networks that tasks with this spec join: those in the spec, or by default the ingress network."""
    ingress = find_ingress(reader) if uses_ingress(spec) else None
    return spec.networks if ingress is None else [NetworkAttachmentConfig(target=ingress.id)]


def is_guest(reader: StoreReader, service: Service, network: Network) -> bool:
    """Returns whether a service is a guest on a network, meaning a team's service on another owner's network.

    A guest's DNS names on that network are not trusted. A service stays a guest after its team has been removed.
    """
    if service.team:
        return service.team != network.team and not network.spec.ingress
    if service.stack_id and service.stack_id == network.stack_id:
        return False
    # A service without a team is still a guest if it joined the network for a team that has since been removed.
    stack = reader.get(Stack, service.stack_id)
    name = stack.annotations.name if stack else service.spec.annotations.name
    return any(_has_prefix(name, prefix) for prefix in network.formerly_shared_with)


def _has_prefix(name: str, prefix: str) -> bool:
    """Returns whether a name starts with a prefix at a word boundary. The prefix may itself end with "-" or "_"."""
    return name.startswith(prefix) if prefix.endswith(("-", "_")) else starts_with_team(name, prefix)


def referenced_ids(spec: TaskSpec) -> set[str]:
    """Returns the IDs of the networks, secrets and configs that a task spec uses."""
    return {
        *(attachment.target for attachment in spec.networks),
        *(secret.secret_id for secret in secret_references(spec.container)),
        *(config.config_id for config in spec.container.configs),
    }


def used_ids(spec: ServiceSpec) -> set[str]:
    """Returns the IDs of the networks, secrets and configs that a service spec uses, in its tasks or its routes."""
    return referenced_ids(spec.task) | {use.id for use in route_secrets(spec.endpoint.routes) if use.id}


def access_rules_as_routes(service: Service) -> list[Route]:
    """Returns one synthetic route for each protected host of a service, with the access rules in force there.

    This lets code that works on routes, such as the search for secrets, handle those access rules too.
    """
    routes = with_wildcard_served_hosts(service, claimed_routes(service))
    hosts = sorted({route.host for route in routes if route.host in service.protected_hosts})
    return [Route(host=host, access_rules=service.protected_hosts[host].access_rules) for host in hosts]


def kept_secret_ids(service: Service) -> set[str]:
    """Returns the IDs of the secrets that a service needs although its specs may no longer name them.

    They belong to old routes that the service keeps until a release ends, and to the access rules in force on its
    hosts.
    """
    if not service.routes_and_ports and not service.protected_hosts:
        return set()
    return {
        use.id for use in route_secrets([*routes_among(service.routes_and_ports), *access_rules_as_routes(service)])
    }


def missing_references(reader: StoreReader, service: ServiceSpec) -> list[str]:
    """Returns a service's references to objects that no longer exist, such as "secret shop_key"."""
    spec = service.task
    of_routes = {
        use.name for use in route_secrets(service.endpoint.routes) if use.id and not reader.get(Secret, use.id)
    }
    secrets = (each for each in secret_references(spec.container) if not reader.get(Secret, each.secret_id))
    configs = (each for each in spec.container.configs if not reader.get(Config, each.config_id))
    missing = [f"secret {name}" for name in sorted(of_routes)]
    missing += [f"secret {each.secret_name}" for each in secrets]
    missing += [f"config {each.config_name}" for each in configs]
    missing += [f"network {each.target}" for each in spec.networks if not reader.get(Network, each.target)]
    return missing
