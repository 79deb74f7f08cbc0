"""The secrets that routes name: certificates and passwords. No task gets them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from orch_model.ingress.syntax import route_name
from orch_proto.specs_pb2 import StackSpec
from orch_proto.types_pb2 import AccessRules, Route


class RouteSecret(NamedTuple):
    """A route's reference to a secret. Its fields are ``option`` and ``option_id``."""

    parent: Route | AccessRules
    option: str

    @property
    def name(self) -> str:
        """The name of the secret."""
        return str(getattr(self.parent, self.option))

    @property
    def id(self) -> str:
        """The ID of the secret, or an empty string before admission."""
        return str(getattr(self.parent, f"{self.option}_id"))

    def refer_to(self, name: str, secret_id: str) -> None:
        """Edits the route."""
        setattr(self.parent, self.option, name)
        setattr(self.parent, f"{self.option}_id", secret_id)


def route_secrets(routes: Iterable[Route]) -> Iterator[RouteSecret]:
    """Yields the references that routes have."""
    for route in routes:
        if route.certificate or route.certificate_id:
            yield RouteSecret(route, "certificate")
        if route.access_rules.basic_auth or route.access_rules.basic_auth_id:
            yield RouteSecret(route.access_rules, "basic_auth")


def route_with_secret(stack: StackSpec, secret: str) -> str:
    """Returns the name of a stack's first route that names a secret, or an empty string."""
    routes = (route for service in stack.services for route in service.endpoint.routes)
    return next((route_name(route) for route in routes for use in route_secrets([route]) if use.name == secret), "")
