"""Finds the secrets that routes refer to: TLS certificates and basic auth passwords.

A route's reference does not give the secret to any task.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from orch_model.ingress.syntax import route_name
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import AccessRules, Route


class RouteSecret(NamedTuple):
    """A route's reference to a secret, through which the secret's name and ID can be read and changed.

    `parent` is the route or its access rules. `option` is the name of the field with the secret's name, such as
    ``certificate``, and the field with the suffix ``_id`` has the secret's ID.
    """

    parent: Route | AccessRules
    option: str

    @property
    def name(self) -> str:
        """The name of the secret."""
        return str(getattr(self.parent, self.option))

    @property
    def id(self) -> str:
        """The ID of the secret, or an empty string until admission has resolved the name."""
        return str(getattr(self.parent, f"{self.option}_id"))

    def refer_to(self, name: str, secret_id: str) -> None:
        """Points the reference at a secret, by writing the secret's name and ID into the route in place."""
        setattr(self.parent, self.option, name)
        setattr(self.parent, f"{self.option}_id", secret_id)


def route_secrets(routes: Iterable[Route]) -> Iterator[RouteSecret]:
    """Yields a reference for each certificate secret and basic auth secret that the routes use."""
    for route in routes:
        if route.certificate or route.certificate_id:
            yield RouteSecret(route, "certificate")
        if route.access_rules.basic_auth or route.access_rules.basic_auth_id:
            yield RouteSecret(route.access_rules, "basic_auth")


def route_with_secret(stack: StackSpec, secret: str) -> str:
    """Returns the name of the first route in a stack that uses the named secret, or an empty string."""
    routes = (route for service in stack.services for route in service.endpoint.routes)
    return next((route_name(route) for route in routes for use in route_secrets([route]) if use.name == secret), "")
