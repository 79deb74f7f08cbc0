"""Formats the values of spec fields as a stack file writes them, for deploy plans.

The module `field_keys` provides the matching keys.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

from orch_model.enums import enum_word
from orch_model.ingress.options import ROUTE_OPTIONS
from orch_model.volumes.policies import POLICIES
from orch_model.x_orch_settings import SETTINGS
from orch_model.x_orch_syntax import Group, Syntax
from orch_proto import types_pb2
from orch_proto.specs_pb2 import ServiceSpec, VolumeSpec
from orch_support.units import format_duration_ms, format_size_bytes

#: The fields that Compose spells in its own way, by name.
_COMPOSE_SPELLINGS: Final[Mapping[str, Callable[[Any], object]]] = {
    "allow_new_privileges": lambda value: not value,  # no-new-privileges
    "disable_ipv4": lambda value: not value,  # enable_ipv4
    "non_recursive": lambda value: "disabled" if value else "enabled",
    "templated": lambda value: "golang" if value else "",
    "nano_cpus": lambda value: f"{value / 1e9:.9f}".rstrip("0").rstrip("."),
}


def _setting_syntaxes() -> Iterator[tuple[str, Syntax]]:
    for setting in SETTINGS.values():
        if isinstance(setting.syntax, Group):
            for part in setting.syntax.parts.values():
                yield f"{setting.syntax.defaults.DESCRIPTOR.full_name}.{part.field}", part.syntax
        elif isinstance(setting.syntax, Syntax):
            parent, name = setting.locate(ServiceSpec())
            yield f"{parent.DESCRIPTOR.full_name}.{name}", setting.syntax
    for option in ROUTE_OPTIONS.values():
        parent, name = option.locate(types_pb2.Route())
        yield f"{parent.DESCRIPTOR.full_name}.{name}", option.syntax
    for policy in POLICIES:
        if not isinstance(policy.syntax, Group):
            yield f"{VolumeSpec.DESCRIPTOR.full_name}.{policy.field}", policy.syntax


#: The syntaxes of orch's own settings, by the full name of their field.
_SYNTAXES: Final = dict(_setting_syntaxes())


def spelled(field: Any, value: Any) -> object:
    """Returns the value of a scalar protobuf field as a stack file writes it: a string, number or Boolean."""
    if field.full_name in _SYNTAXES:
        return _SYNTAXES[field.full_name].spell(value)
    if field.name in _COMPOSE_SPELLINGS:
        return _COMPOSE_SPELLINGS[field.name](value)
    if field.enum_type:
        word = enum_word(getattr(types_pb2, field.enum_type.name), value)
        return f"service_{word}" if field.enum_type.name == "DependencyCondition" else word.replace("_", "-")
    if field.name.endswith("_ms"):
        return format_duration_ms(value)
    if field.name.endswith("_bytes"):
        return format_size_bytes(value)
    return f"0{value:o}" if field.name == "mode" else value
