"""What a change to a service's spec means, according to the `(effect)` of its fields in orch_proto/options.proto."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import reduce
from typing import Any, Final

from google.protobuf.message import Message

from orch_proto import options_pb2
from orch_proto.options_pb2 import (
    EFFECT_IN_PLACE,
    EFFECT_REPLACES,
    EFFECT_REROUTES,
    EFFECT_RESIZES,
    EFFECT_SETTING,
    EFFECT_TUNING,
    Effect,
)
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import Platform

#: The effects of the fields that do not roll. They apply at once, to whichever tasks serve.
SETTINGS: Final = frozenset((EFFECT_SETTING, EFFECT_TUNING))
#: The effects of all that a task needs in order to serve.
REVISION: Final = frozenset(Effect.values()) - SETTINGS
_NEW_TASKS: Final = frozenset((EFFECT_REPLACES, EFFECT_RESIZES))
_TASK_SPEC_EFFECTS: Final = REVISION - {EFFECT_IN_PLACE, EFFECT_REROUTES}
#: A restart leaves nothing to undo, and neither does learning the platforms of an image.
_NOT_LASTING: Final = ("task.force_update", "task.image_platforms")
_PLATFORMS: Final = "task.placement.platforms"


def _declared(descriptor: Any, prefix: str = "") -> Iterator[tuple[str, Effect.ValueType]]:
    for field in descriptor.fields:
        path = prefix + field.name
        effect = field.GetOptions().Extensions[options_pb2.effect]
        if effect == EFFECT_REPLACES and field.message_type and not field.is_repeated:
            inner = dict(_declared(field.message_type, f"{path}."))
            if set(inner.values()) - {EFFECT_REPLACES}:
                yield from inner.items()
                continue
        yield path, effect


#: Divides a spec into parts that have one effect each, by paths such as "task.resources.limits".
EFFECTS: Final[Mapping[str, Effect.ValueType]] = dict(_declared(ServiceSpec.DESCRIPTOR))


def changes(old: ServiceSpec, new: ServiceSpec) -> dict[str, Effect.ValueType]:
    """Returns the parts in which two specs differ, with their effects."""
    found = {path: effect for path, effect in EFFECTS.items() if _value(old, path) != _value(new, path)}
    if _image_selectors(old) != _image_selectors(new):
        found[_PLATFORMS] = EFFECT_REPLACES
    return found


def _locate(message: Message, path: str) -> tuple[Any, str]:
    *parents, name = path.split(".")
    return reduce(getattr, parents, message), name


def _value(spec: ServiceSpec, path: str) -> object:
    parent, name = _locate(spec, path)
    value = getattr(parent, name)
    if isinstance(value, Message) and EFFECTS[path] != EFFECT_REPLACES:
        return value  # clients differ in whether they send an empty placement, for example, or none
    is_absent = parent.DESCRIPTOR.fields_by_name[name].has_presence and not parent.HasField(name)
    return None if is_absent else value


def _image_selectors(spec: ServiceSpec) -> list[Platform]:
    """Returns the platforms if they also select the image from a multi-platform index."""
    return list(spec.task.placement.platforms) if "@" in spec.task.container.image_digest else []


def lasting_effects(old: ServiceSpec, new: ServiceSpec) -> set[Effect.ValueType]:
    """Returns the effects of a change, except those that leave nothing to undo."""
    return {effect for path, effect in changes(old, new).items() if path not in _NOT_LASTING}


def needs_new_tasks(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Returns whether tasks created from `old` are outdated under `new`, wherever they run."""
    return not _NEW_TASKS.isdisjoint(changes(old, new).values())


def replaces_tasks(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Returns whether tasks created from `old` need more than new limits to match `new`."""
    return EFFECT_REPLACES in changes(old, new).values()


def only_limits_differ(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Returns whether tasks created from `old` only need new resource limits to match `new`."""
    return _NEW_TASKS.intersection(changes(old, new).values()) == {EFFECT_RESIZES}


def is_same_task_spec(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Returns whether two specs run the same tasks in the same places. A restart changes nothing about that."""
    return _TASK_SPEC_EFFECTS.isdisjoint(lasting_effects(old, new))


def is_only_tuned(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Returns whether two specs differ in nothing but tuning and restarts."""
    return lasting_effects(old, new) <= {EFFECT_TUNING}


def copy_field(source: Message, target: Message, path: str) -> None:
    """Gives `target` the value that `source` has at a dotted path, or its absence."""
    origin, name = _locate(source, path)
    parent, _ = _locate(target, path)
    parent.ClearField(name)
    field = origin.DESCRIPTOR.fields_by_name[name]
    value = getattr(origin, name)
    if field.has_presence and not origin.HasField(name):
        return
    if field.is_repeated:
        getattr(parent, name).MergeFrom(value)
    elif field.message_type:
        getattr(parent, name).CopyFrom(value)
    else:
        setattr(parent, name, value)
