"""The tables of attributes under ``x-orch``, the key for orch's own settings on a service or a volume.

The table for services is generated from the settings in `orch_model.x_orch_settings`, and the table for volumes from
the volume policies.
"""

from collections.abc import Mapping
from typing import Final

from orch_compose.schema import (
    SCALAR,
    STRING_OR_LIST,
    Attribute,
    Merge,
    Shape,
    Table,
    supported,
)
from orch_model.ingress.options import ROUTE_OPTIONS, ListOf, PairsOf
from orch_model.volumes.policies import POLICIES, Policy
from orch_model.x_orch_settings import SETTINGS, OwnParser, Setting
from orch_model.x_orch_syntax import Group, Syntax
from orch_proto import defaults

_ROUTE_SHAPES: Final[Mapping[type[Syntax], Shape]] = {ListOf: STRING_OR_LIST, PairsOf: Shape.PAIRS}
ROUTE: Final[Table] = {
    "host": supported(
        note="the DNS name to serve, which may be a wildcard if you have a DNS zone or a `certificate`; required"
    ),
    **{
        name: supported(_ROUTE_SHAPES.get(type(option.syntax), SCALAR), option.help)
        for name, option in ROUTE_OPTIONS.items()
    },
}
HTTP_CHECK: Final[Table] = {
    "port": supported(note="the port to check; default: the only port in `expose`, `ports`, the routes or the image"),
    "path": supported(note="the path to request, which may have a query; default: /"),
}
PORT_CHECK: Final[Table] = {
    "http": supported(
        SCALAR | Shape.TABLE,
        "a request such as `8080/healthz` or `/healthz`, which passes with a status from 200 to 399",
        HTTP_CHECK,
        Merge.REPLACE,
    ),
    "tcp": supported(note="a port that must accept connections"),
}
#: The table entries of the settings that have their own parser, whose YAML shape cannot be derived from a syntax.
_OWN_SHAPES: Final[Table] = {
    "routes": supported(STRING_OR_LIST | Shape.ENTRIES, children=ROUTE, merge=Merge.REPLACE),
    "healthcheck": supported(Shape.TABLE, children=PORT_CHECK, merge=Merge.REPLACE),
    "secret_environment": supported(Shape.PAIRS),
}


def _attribute(setting: Setting) -> Attribute:
    syntax = setting.syntax
    if isinstance(syntax, OwnParser):
        return _OWN_SHAPES[setting.name]._replace(note=setting.help)
    if isinstance(syntax, Group):
        shape = SCALAR | Shape.TABLE if syntax.main_is_phrase else Shape.TABLE
        return supported(shape, setting.help, {name: supported(note=part.help) for name, part in syntax.parts.items()})
    return supported(note=setting.help)


X_ORCH: Final[Table] = {name: _attribute(setting) for name, setting in SETTINGS.items()}


def _policy_attribute(policy: Policy) -> Attribute:
    if not isinstance(policy.syntax, Group):
        return supported(note=policy.help)
    notes = {name: supported(note=part.help) for name, part in policy.syntax.parts.items()}
    children = {name: note for name, note in notes.items() if "." not in name}
    if keep := {name.removeprefix("keep."): note for name, note in notes.items() if name not in children}:
        children["keep"] = supported(
            Shape.TABLE,
            "the retention policy, in which omitted keys count as 0; "
            f"default: `{{last: {defaults.BACKUP_KEEP_LAST}, hourly: {defaults.BACKUP_KEEP_HOURLY}, "
            f"daily: {defaults.BACKUP_KEEP_DAILY}, weekly: {defaults.BACKUP_KEEP_WEEKLY}, "
            f"monthly: {defaults.BACKUP_KEEP_MONTHLY}}}`",
            keep,
        )
    return supported(SCALAR | Shape.TABLE, policy.help, children)


VOLUME_X_ORCH: Final[Table] = {policy.name: _policy_attribute(policy) for policy in POLICIES}
