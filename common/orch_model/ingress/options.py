"""The table of route options, with the key, field, syntax and help text of each.

Stack files, flags, labels, deploy plans and help are all derived from this table.
"""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple, override

from orch_model.ingress.access_rule_syntax import parse_forward_auth, parse_public_path, parse_range
from orch_model.ingress.parsing import parse_host, parse_path
from orch_model.ingress.rate_limits import normal_rate_limit
from orch_model.ingress.redirects import normal_redirect
from orch_model.ingress.response_headers import normal_header
from orch_model.x_orch_syntax import FALSE_WORDS, TRUE_WORDS, Choice, Switch, Syntax, Text, YamlMapping
from orch_proto.types_pb2 import ROUTE_PROTOCOL_H2C, ROUTE_PROTOCOL_UNSPECIFIED, Route
from orch_support.units import MAX_UINT32, format_duration_ms, parse_duration_ms

_DAY_S: Final = 24 * 3600
_YEAR_S: Final = 365 * _DAY_S


class _Port(Syntax):
    metavar = "PORT"

    @override
    def parse(self, text: str) -> int:
        if not re.fullmatch(r"[0-9]{1,5}", text) or not 0 < int(text) < 2**16:
            raise ValueError("port is a number from 1 to 65535")
        return int(text)

    @override
    def read(self, mapping: YamlMapping, key: str) -> int | None:
        return mapping.integer(key, 1, 65535)


class _MaxAge(Syntax):
    metavar = "true|false|DURATION"

    @override
    def parse(self, text: str) -> int | None:
        if text.isalpha() and text.lower() in TRUE_WORDS | FALSE_WORDS:  # "0" is a duration, not false
            return _YEAR_S if text.lower() in TRUE_WORDS else None
        try:
            seconds, rest = divmod(parse_duration_ms(text), 1000)
        except ValueError:
            raise ValueError("expected true (one year), false, or a duration such as 30d") from None
        if rest or seconds > MAX_UINT32:
            raise ValueError(f"expected whole seconds, and at most {MAX_UINT32 // _DAY_S}d")
        return seconds

    @override
    def read(self, mapping: YamlMapping, key: str) -> Any:
        return next(iter(mapping.each_parsed(key, self.parse)), None)  # unlike `parsed`, it accepts a Boolean

    @override
    def spell(self, value: int) -> object:
        if value == _YEAR_S:
            return True
        days, rest = divmod(value, _DAY_S)
        return f"{days}d" if days and not rest else format_duration_ms(value * 1000)


class ListOf(Syntax):
    """The syntax of a route option with several values.

    A stack file has a YAML list. In the one-line syntax of flags and labels, the key is repeated for each item.
    """

    def __init__(self, metavar: str, parse: Callable[[str], str]) -> None:
        self.metavar = metavar
        self._parse = parse

    @override
    def parse(self, text: str) -> list[str]:
        """Parses one value from the one-line syntax, and returns it as a list with a single item."""
        return [self._parse(text)]

    @override
    def read(self, mapping: YamlMapping, key: str) -> list[str]:
        """Reads the list under `key` in a stack file, and returns its valid items, parsed."""
        return mapping.each_parsed(key, self._parse)


class PairsOf(Syntax):
    """The syntax of a route option that maps names to values.

    A stack file has a YAML mapping. In the one-line syntax, the key is repeated for each ``NAME: VALUE`` pair.
    """

    def __init__(self, metavar: str, parse: Callable[[str, str], tuple[str, str]]) -> None:
        self.metavar = metavar
        self.parse_pair = parse

    @override
    def parse(self, text: str) -> dict[str, str]:
        """Parses one pair from the one-line syntax. A space after the colon is needed only if a path has a colon."""
        name, colon, value = text.partition(": " if re.match(r"/\S*: ", text) else ":")
        if not colon:
            raise ValueError(f"expected {self.metavar}")
        return dict([self.parse_pair(name, value)])

    @override
    def read(self, mapping: YamlMapping, key: str) -> dict[str, str]:
        """Reads the mapping under `key` in a stack file, and returns its valid pairs, parsed."""
        return dict(mapping.pairs_parsed(key, self.parse_pair))


#: The syntax of a reference to a secret: a key of the top-level ``secrets`` in a stack file, or the secret's full name
#: in a flag or label.
SECRET: Final = Text("SECRET")


class RouteOption(NamedTuple):
    """The definition of one route option, such as ``sticky``: its key, protobuf field, syntax and help text."""

    name: str
    #: The dotted path of its field in `Route`.
    field: str
    syntax: Syntax
    help: str

    @property
    def is_access_rule(self) -> bool:
        """Whether the option is one of the access rules, such as ``allow_ips``."""
        return self.field.startswith("access_rules.")

    @property
    def closes_host(self) -> bool:
        """Whether the option restricts who may use the host, as all access rules except ``public_paths`` do.

        An empty value of such an option is an error. Treating it as unset would leave the host open.
        """
        return self.is_access_rule and self.field != "access_rules.public_paths"

    def locate(self, route: Route) -> tuple[Any, str]:
        """Returns (message, field name) for this option's field, which is in `route` or in its access rules."""
        return route.access_rules if self.is_access_rule else route, self.field.removeprefix("access_rules.")

    def store(self, route: Route, value: Any) -> None:
        """Stores a parsed value of this option in a route.

        Lists and pairs are added to the existing values, and a path is appended to the route's path. None changes
        nothing.
        """
        parent, name = self.locate(route)
        if isinstance(value, list):
            for item in value:
                getattr(parent, name).append(item)
        elif isinstance(value, dict):
            for key, item in value.items():
                getattr(parent, name)[key] = item
        elif value is not None:
            setattr(parent, name, route.path + value if name == "path" else value)

    def texts(self, route: Route) -> list[str]:
        """Returns this option's values in a route as text. The list is empty if the option is not set."""
        parent, name = self.locate(route)
        value = next((value for field, value in parent.ListFields() if field.name == name), None)
        if value is None:
            return []
        if isinstance(self.syntax, ListOf):
            return list(value)
        if isinstance(value, Mapping):
            return [f"{key}: {value[key]}".rstrip() for key in sorted(value)]
        spelled = self.syntax.spell(value)
        return ["true" if spelled is True else str(spelled)]

    def words(self, route: Route) -> list[str]:
        """Returns this option's values in a route as ``KEY=VALUE`` words of the one-line syntax."""
        return [f"{self.name}={_quoted(text)}" for text in self.texts(route)]


def _quoted(text: str) -> str:
    if not re.search(r'[\s,"]', text):
        return text
    return '"' + text.replace('"', '""') + '"'


_ROWS: Final = (
    RouteOption(
        "path",
        "path",
        Text("PATH", parse_path),
        "limits the route to this path and everything below it, and the longest matching path wins; default: /",
    ),
    RouteOption(
        "port",
        "port",
        _Port(),
        "the port on which the tasks listen; default: the only port in `expose`, `ports` or the image",
    ),
    RouteOption(
        "strip_path", "strip_path", Switch(), "removes `path` from a request before the task gets it; default: false"
    ),
    RouteOption(
        "redirect",
        "redirect",
        Text("HOST", parse_host),
        "redirects all requests to this host, and keeps their path and query",
    ),
    RouteOption("certificate", "certificate", SECRET, "a secret with your own certificate chain and key"),
    RouteOption(
        "allow_ips",
        "access_rules.allow_ips",
        ListOf("RANGE", parse_range),
        "the IP addresses and ranges that may use the host; default: all",
    ),
    RouteOption("basic_auth", "access_rules.basic_auth", SECRET, "a secret with a NAME:PASSWORD line for each user"),
    RouteOption(
        "forward_auth",
        "access_rules.forward_auth",
        Text("HOST/PATH", parse_forward_auth),
        "the forward-auth service that allows or denies each request",
    ),
    RouteOption(
        "public_paths",
        "access_rules.public_paths",
        ListOf("PATH", parse_public_path),
        "the paths to which `allow_ips`, `basic_auth` and `forward_auth` do not apply",
    ),
    RouteOption(
        "sticky",
        "sticky",
        Switch(),
        "turns on sticky sessions, in which a cookie keeps each client with one task; default: false",
    ),
    RouteOption(
        "protocol",
        "protocol",
        Choice(http=ROUTE_PROTOCOL_UNSPECIFIED, h2c=ROUTE_PROTOCOL_H2C),
        "the protocol that the tasks speak, which is `h2c` for gRPC; default: http",
    ),
    RouteOption(
        "hsts",
        "hsts_s",
        _MaxAge(),
        "how long browsers must use only HTTPS for the host, where `true` means one year; default: false",
    ),
    RouteOption(
        "redirects",
        "redirects",
        PairsOf("PATH:TARGET", normal_redirect),
        "redirects single paths or prefixes, such as `/old: /new` or `/blog/*: https://blog.example.com/* 302`",
    ),
    RouteOption(
        "headers",
        "headers",
        PairsOf("NAME:VALUE", normal_header),
        "sets headers on the tasks' responses, or removes a header whose value is empty",
    ),
    RouteOption("compress", "compress", Switch(), "compresses text responses with gzip; default: false"),
    RouteOption(
        "rate_limit",
        "rate_limit",
        ListOf("RATE", normal_rate_limit),
        "how many requests each client may send through one node, such as `100/s`, or `/login 5/m` for a path",
    ),
)
#: The route options by name. ``host`` is also a key of a route, but is not listed here.
ROUTE_OPTIONS: Final = {row.name: row for row in _ROWS}
#: The options with which the proxy does the work of a web server.
WEB_RULES: Final = ("redirects", "headers", "compress", "rate_limit")


def access_rule_words(route: Route) -> list[str]:
    """Returns the access rules of a route as ``KEY=VALUE`` words."""
    return [word for row in _ROWS if row.is_access_rule for word in row.words(route)]


def web_rule_words(route: Route) -> list[str]:
    """Returns a route's `WEB_RULES` as ``KEY=VALUE`` words."""
    return [word for name in WEB_RULES for word in ROUTE_OPTIONS[name].words(route)]
