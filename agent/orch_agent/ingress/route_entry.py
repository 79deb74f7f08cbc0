"""A route's value in the map of routes, as the agent writes it and as HAProxy's rules and scripts read it."""

from __future__ import annotations

from typing import Final, NamedTuple


class RouteEntry(NamedTuple):
    """Colons separate the fields. New ones go last, because a running HAProxy may have the entries of an old agent."""

    backend: str
    service_id: str
    #: The host to redirect to.
    redirect: str
    prefix_to_strip: str
    #: "True" or "False".
    has_own_certificate: str
    #: The value of the Strict-Transport-Security header.
    hsts: str = ""
    #: A digest of the service's owner.
    owner: str = ""
    #: The ID of the host's access rules.
    rules_id: str = ""
    #: The strongest protection among the service's hosts. See `orch_agent.ingress.access_rules.of_service`.
    service_protection: str = ""

    @classmethod
    def parse(cls, text: str) -> RouteEntry:
        """Reads a value of the map, without the fields that a newer agent has added."""
        return cls(*text.split(":")[: len(cls._fields)])

    @property
    def text(self) -> str:
        """The value in the map."""
        return ":".join(self)


def _fields_before(name: str) -> int:
    return RouteEntry._fields.index(name)


def field(name: str) -> str:
    """Returns HAProxy's expression for a field of the request's route."""
    return f"var(txn.route),field({_fields_before(name) + 1},:)"


def has(name: str) -> str:
    """Returns a test that a field is not empty. Unlike with `field`, HAProxy caches the result."""
    return f"var(txn.route) -m reg ^{'[^:]*:' * _fields_before(name)}[^:]"


def lacks(name: str) -> str:
    """Returns a test that a field is empty or missing. Unlike a negated `has`, it fails if HAProxy cannot tell."""
    return f"var(txn.route) -m reg ^{'[^:]*(:|$)' * _fields_before(name)}(:|$)"


#: Defines ``FIELD`` for a script. ``route:match(FIELD.rules_id)`` is that field, or nil if it is empty.
LUA_FIELDS: Final = "local FIELD = {}\n" + "".join(
    f'FIELD.{name} = "^{"[^:]*:" * _fields_before(name)}([^:]+)"\n' for name in RouteEntry._fields
)
