"""No field of a service's spec is overlooked.

tests/simulation/releases/test_field_effects.py shows what each effect does.
"""

from typing import Any

from orch_manager.admission.equivalence import with_current_spelling
from orch_manager.stacks.changes import field_changes
from orch_manager.state.objects import copy_spec
from orch_model.services import effects
from orch_proto import options_pb2
from orch_proto.options_pb2 import EFFECT_IN_PLACE, EFFECT_REPLACES
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import PORT_PROTOCOL_TCP
from support.request_fields import field_paths, is_map, parent_of


def fill(parent: Any, field: Any) -> None:
    value, sample = getattr(parent, field.name), "x" if field.type == field.TYPE_STRING else 1
    if is_map(field):
        value["key"] = "x"
    elif field.is_repeated:
        value.append(sample)
    elif field.enum_type:
        setattr(parent, field.name, field.enum_type.values[-1].number)
    else:
        setattr(parent, field.name, True if field.type == field.TYPE_BOOL else sample)


def test_every_value_has_the_effect_that_is_declared_for_it() -> None:
    """Without a declaration, it replaces the tasks. This fails for a declaration in a place where it is ignored."""
    assert EFFECT_REPLACES in effects.REVISION
    for path in field_paths(ServiceSpec.DESCRIPTOR):
        if path[-1].message_type and not is_map(path[-1]):
            continue
        old, new, name = ServiceSpec(), ServiceSpec(), path[-1].full_name
        parent_of(old, path)
        fill(parent_of(new, path), path[-1])
        declared = (field.GetOptions().Extensions[options_pb2.effect] for field in reversed(path))
        ((part, effect),) = effects.changes(old, new).items()
        assert effect == next(filter(None, declared), EFFECT_REPLACES), name
        assert all(line.restarts_tasks == (effect == EFFECT_REPLACES) for line in field_changes(old, new)), name
        effects.copy_field(new, old, part)
        assert old == new, name


def test_a_platform_that_selects_the_image_replaces_the_tasks() -> None:
    """The plan says so, although other changes of placement only move tasks."""
    old = ServiceSpec()
    old.task.container.image_digest = "web@sha256:1"
    new = copy_spec(old)
    new.task.placement.platforms.add(architecture="arm64")
    assert effects.needs_new_tasks(old, new)
    assert [line.restarts_tasks for line in field_changes(old, new)] == [True]


def test_a_change_in_place_does_not_respell_the_ports() -> None:
    """That would replace the tasks of a service that another client has deployed."""
    old, new = ServiceSpec(), ServiceSpec()
    old.endpoint.ports.add(target_port=80, protocol=PORT_PROTOCOL_TCP)
    new.endpoint.ports.add(target_port=80)
    new.endpoint.proxy_protocol = 1
    assert effects.lasting_effects(old, with_current_spelling(new, old)) == {EFFECT_IN_PLACE}
