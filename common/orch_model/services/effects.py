"""Compares two specs of a service, and classifies each difference by its effect, such as replacing tasks.

Each field declares its effect with the option `(effect)`; see orch_proto/options.proto.
"""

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

#: The effects of *settings*: fields that apply at once to whichever tasks are serving, without a rollout.
SETTINGS: Final = frozenset((EFFECT_SETTING, EFFECT_TUNING))
#: The effects of the fields that belong to a revision, which is everything that a task needs in order to serve.
REVISION: Final = frozenset(Effect.values()) - SETTINGS
_NEW_TASKS: Final = frozenset((EFFECT_REPLACES, EFFECT_RESIZES))
_TASK_SPEC_EFFECTS: Final = REVISION - {EFFECT_IN_PLACE, EFFECT_REROUTES}
#: The fields whose change leaves nothing for a rollback to undo: a forced restart, and the platforms learnt from an
#: image.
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


#: The effect of each part of a spec, by a dotted path such as "task.resources.limits". The parts do not overlap.
EFFECTS: Final[Mapping[str, Effect.ValueType]] = dict(_declared(ServiceSpec.DESCRIPTOR))


def changes(old: ServiceSpec, new: ServiceSpec) -> dict[str, Effect.ValueType]:
    """Returns the parts in which two service specs differ, as a map from dotted field path to its effect."""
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
        # Treat absent as empty, because clients differ in whether they send an empty placement, for example, or none.
        return value
    is_absent = parent.DESCRIPTOR.fields_by_name[name].has_presence and not parent.HasField(name)
    return None if is_absent else value


def _image_selectors(spec: ServiceSpec) -> list[Platform]:
    """Returns a service's placement platforms if they also choose its image from a multi-platform index.

    Otherwise the list is empty. A change to such platforms needs new tasks.
    """
    return list(spec.task.placement.platforms) if "@" in spec.task.container.image_digest else []


def lasting_effects(old: ServiceSpec, new: ServiceSpec) -> set[Effect.ValueType]:
    """Returns the effects of the differences between two service specs that a rollback could undo.

    A forced restart and newly learnt image platforms are ignored.
    """
    return {effect for path, effect in changes(old, new).items() if path not in _NOT_LASTING}


def needs_new_tasks(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Returns whether a spec change makes all existing tasks outdated, so they must be replaced or resized.

    A change of placement does not count, because it affects only the tasks on some nodes.
    """
    return not _NEW_TASKS.isdisjoint(changes(old, new).values())


def replaces_tasks(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Returns whether a spec change requires tasks to be replaced, rather than only resized in place."""
    return EFFECT_REPLACES in changes(old, new).values()


def only_limits_differ(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Returns whether a spec change requires existing tasks to get new resource limits, but not to be replaced."""
    return _NEW_TASKS.intersection(changes(old, new).values()) == {EFFECT_RESIZES}


def is_same_task_spec(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Returns whether two service specs describe the same tasks, with the same limits and placement.

    A forced restart does not count as a difference.
    """
    return _TASK_SPEC_EFFECTS.isdisjoint(lasting_effects(old, new))


def is_only_tuned(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Returns whether two service specs differ only in forced restarts and in tuning fields, if at all.

    Tuning fields (`EFFECT_TUNING`) apply at once, and do not count as a step for a stack's rollback.
    """
    return lasting_effects(old, new) <= {EFFECT_TUNING}


def field_value(message: Message, path: str) -> object:
    """Returns the value of the field at a dotted path, or None if the field is optional and not set."""
    parent, name = _locate(message, path)
    is_unset = parent.DESCRIPTOR.fields_by_name[name].has_presence and not parent.HasField(name)
    return None if is_unset else getattr(parent, name)


def copy_field(source: Message, target: Message, path: str) -> None:
    """Copies the field at a dotted path from `source` to `target`. If `source` lacks the field, it is cleared."""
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
