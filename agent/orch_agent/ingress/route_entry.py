"""The format of a route's value in HAProxy's routes map.

The agent writes the value as a `RouteEntry`. The functions here generate the HAProxy expressions and Lua patterns that
read its fields.
"""

from typing import Final, NamedTuple


class RouteEntry(NamedTuple):
    """A route's value in HAProxy's routes map, where it is stored as fields separated by colons.

    Add new fields at the end, because a running HAProxy may still have entries that an older agent wrote.
    """

    backend: str
    service_id: str
    #: The host to redirect to, or "" if the route leads to tasks.
    redirect: str
    prefix_to_strip: str
    #: Whether the route uses a certificate that the user has supplied: "True" or "False".
    has_own_certificate: str
    #: The value of the Strict-Transport-Security header.
    hsts: str = ""
    #: A digest of the service's owner.
    owner: str = ""
    #: The ID of the host's access rules, or "" if the host has none.
    rules_id: str = ""
    #: The strongest protection among the service's hosts. See `orch_agent.ingress.access_rules.of_service`.
    service_protection: str = ""
    #: The ID of the route's redirects, headers and rate limits, or "" if it has none.
    web_rules_id: str = ""

    @classmethod
    def parse(cls, text: str) -> RouteEntry:
        """Parses a value of the routes map, ignoring any extra fields that a newer agent has added."""
        return cls(*text.split(":")[: len(cls._fields)])

    @property
    def text(self) -> str:
        """The entry as it is stored in the routes map, with colons between its fields."""
        return ":".join(self)


def _fields_before(name: str) -> int:
    return RouteEntry._fields.index(name)


def field(name: str) -> str:
    """Returns the HAProxy expression that extracts a `RouteEntry` field from the current request's route."""
    return f"var(txn.route),field({_fields_before(name) + 1},:)"


def has(name: str) -> str:
    """Returns an HAProxy ACL test that is true if a field of the current request's route is not empty.

    HAProxy caches the result of this test, which it does not do for a test that uses `field`.
    """
    return f"var(txn.route) -m reg ^{'[^:]*:' * _fields_before(name)}[^:]"


def lacks(*names: str) -> str:
    """Returns an HAProxy ACL test that is true if these fields of the current request's route are empty or missing.

    Unlike a negated `has`, the test is false if HAProxy cannot evaluate it, so it fails closed.
    """
    fields = RouteEntry._fields[: max(map(_fields_before, names)) + 1]
    return "var(txn.route) -m reg ^" + "".join("(:|$)" if each in names else "[^:]*(:|$)" for each in fields)


#: Lua code that defines ``FIELD``, a table of patterns. ``route:match(FIELD.rules_id)`` returns that field of a route's
#: entry, or nil if the field is empty.
LUA_FIELDS: Final = "local FIELD = {}\n" + "".join(
    f'FIELD.{name} = "^{"[^:]*:" * _fields_before(name)}([^:]+)"\n' for name in RouteEntry._fields
)
