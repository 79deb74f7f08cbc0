"""Writes an object into a log record as its difference from the state, and rebuilds it from there.

A record leaves out the top-level fields that an update does not change, and those that a task shares with its service.
It names the version of each object that it relies on, so every manager rebuilds the same object or rejects the record.

An object may have fields that this version does not know: a later version has added them, or this one has reserved
their numbers. Records replace and clear them like any other field, so all versions rebuild the same object.
"""

from functools import cache
from operator import attrgetter
from typing import Any

from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessages
from google.protobuf.unknown_fields import UnknownFieldSet

from orch_manager.store.schema import SCHEMA, StoreObject, copy_of
from orch_proto.objects_pb2 import Service, StoreChange, Task

#: The fields of a task that usually equal a part of its service, by number.
_INHERITED = {
    Task.SPEC_FIELD_NUMBER: attrgetter("spec.task"),
    Task.SERVICE_LABELS_FIELD_NUMBER: attrgetter("spec.annotations.labels"),
    Task.ENDPOINT_FIELD_NUMBER: attrgetter("endpoint"),
}
#: Every record has these fields.
_ALWAYS = ("id", "meta")
#: For each wire type, a field type that can hold any of its values (protobuf.dev/programming-guides/encoding).
_FIELD_TYPES = {
    0: FieldDescriptorProto.TYPE_UINT64,
    1: FieldDescriptorProto.TYPE_FIXED64,
    2: FieldDescriptorProto.TYPE_BYTES,
    5: FieldDescriptorProto.TYPE_FIXED32,
}


def write(change: StoreChange, old: StoreObject | None, new: StoreObject) -> None:
    """Fills in the record that turns `old` into `new`."""
    part = getattr(change.object, SCHEMA[type(new)].label)
    part.CopyFrom(new)
    before = {} if old is None else dict(old.ListFields())
    for field, value in new.ListFields():
        previous = before.pop(field, None)
        if field.name in _ALWAYS:
            continue
        if previous is not None and previous == value:
            part.ClearField(field.name)
        elif previous is not None:
            # `rebuild` merges, which would add to an old list, map or message instead of replacing it.
            change.cleared_fields.append(field.number)
    change.cleared_fields.extend(field.number for field in before if field.name not in _ALWAYS)
    if old is not None and (unknown := _unknown_fields(old)):
        # The record has all unknown fields of `new`, because `ListFields` does not show them.
        change.cleared_fields.extend(sorted({number for number, _ in unknown}))
    if old is not None and old.meta.created_at_unix_ms == new.meta.created_at_unix_ms:
        part.meta.ClearField("created_at_unix_ms")


def write_status(change: StoreChange, old: Task, new: Task) -> None:
    """Does the work of `write` faster, for a task of which only the status and the time of its start have changed."""
    part = change.object.task
    part.id = new.id
    part.meta.version_index = new.meta.version_index
    part.meta.updated_at_unix_ms = new.meta.updated_at_unix_ms
    part.status.CopyFrom(new.status)
    change.cleared_fields.append(Task.STATUS_FIELD_NUMBER)
    if not old.running_since_unix_ms:
        part.running_since_unix_ms = new.running_since_unix_ms


def rebuild(change: StoreChange, part: Any, old: StoreObject | None) -> StoreObject:
    """Returns the object that a record describes, apart from what it inherits."""
    item: Any = copy_of(part if old is None else old)
    if old is not None:
        fields = item.DESCRIPTOR.fields_by_number
        for number in change.cleared_fields[:]:  # a slice is faster to iterate
            if field := fields.get(number):
                item.ClearField(field.name)
            else:
                _clear_unknown_field(item, number)
        item.MergeFrom(part)
        if not isinstance(item, Task):
            item = copy_of(item)  # a message never frees the memory of cleared fields, which may be large
    return item  # type: ignore[no-any-return]


def _unknown_fields(item: Message) -> set[tuple[int, int]]:
    """Returns the number and the wire type of each top-level field that this version does not know."""
    fields: Any = UnknownFieldSet(item)  # the stubs do not say that it is iterable
    return {(field.field_number, field.wire_type) for field in fields}


def _clear_unknown_field(item: Message, number: int) -> None:
    """Clears one unknown field. Protobuf can only do that through a message type that declares the field."""
    for wire_type in [wire_type for found, wire_type in _unknown_fields(item) if found == number]:
        view = _message_with_field(number, wire_type).FromString(item.SerializeToString())
        view.ClearField("value")
        item.ParseFromString(view.SerializeToString())


@cache
def _message_with_field(number: int, wire_type: int) -> type[Message]:
    file = FileDescriptorProto(name="view.proto")
    file.message_type.add(name="View").field.add(name="value", number=number, type=_FIELD_TYPES[wire_type])
    return GetMessages([file])["View"]


def leave_out_inherited(change: StoreChange, service: Service) -> None:
    """Takes out of a task's record what equals a part of `service`, the version that the record will find."""
    part: Any = change.object.task
    for field, value in part.ListFields():
        if field.number in _INHERITED and _INHERITED[field.number](service) == value:
            part.ClearField(field.name)
            change.inherited_fields.append(field.number)
            change.service_version = service.meta.version_index


def leave_out_previous_spec(change: StoreChange, service: Service) -> None:
    """Takes the spec of the previous revision out of a task's record."""
    part = change.object.task
    if part.HasField("spec") and part.spec == service.previous.spec.task:
        part.ClearField("spec")
        change.inherits_previous_spec = True
        change.service_version = service.meta.version_index


def inherit(task: Task, service: Service, change: StoreChange) -> None:
    """Copies from a task's service what its record has left out, apart from fields that this version lacks.

    Raises:
        ValueError: only a later version knows where the value of one of this version's fields comes from.
    """
    if change.inherits_previous_spec:
        task.spec.CopyFrom(service.previous.spec.task)
    for number in change.inherited_fields[:]:
        field = Task.DESCRIPTOR.fields_by_number.get(number)
        if field is None:
            continue
        if number not in _INHERITED:
            raise ValueError(f"task {task.id} inherits {field.name}, which this version does not support")
        value = _INHERITED[number](service)
        if number == Task.SERVICE_LABELS_FIELD_NUMBER:
            task.service_labels.update(value)
        else:
            getattr(task, field.name).CopyFrom(value)
