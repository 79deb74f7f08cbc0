"""Delta encoding for the log: stores only what changed in an object, and rebuilds the whole object.

A record (a `StoreChange`) leaves out the top-level fields that an update does not change, and the fields that a task
shares with its service. It names the version of each object that it is based on, so every manager either rebuilds the
same object or rejects the record.

An object may have fields that this version of orch does not know, because a later version has added them or this
version has reserved their numbers. Records replace and clear such fields like any other, so all versions rebuild the
same object.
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

#: The fields of a task that usually equal a part of its service. Maps each field number to a function that gets that
#: part from the service.
_INHERITED = {
    Task.SPEC_FIELD_NUMBER: attrgetter("spec.task"),
    Task.SERVICE_LABELS_FIELD_NUMBER: attrgetter("spec.annotations.labels"),
    Task.ENDPOINT_FIELD_NUMBER: attrgetter("endpoint"),
}
#: The fields that every record includes, even if they are unchanged.
_ALWAYS = ("id", "meta")
#: For each wire type, a field type that can hold any of its values (protobuf.dev/programming-guides/encoding).
_FIELD_TYPES = {
    0: FieldDescriptorProto.TYPE_UINT64,
    1: FieldDescriptorProto.TYPE_FIXED64,
    2: FieldDescriptorProto.TYPE_BYTES,
    5: FieldDescriptorProto.TYPE_FIXED32,
}


def write(change: StoreChange, old: StoreObject | None, new: StoreObject) -> None:
    """Fills in the log record `change` with the top-level fields in which `new` differs from `old`.

    `old` is None for a new object, which is recorded in full.
    """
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
            # Clear the field first, because `rebuild` merges, which would add to the old list, map or message instead
            # of replacing it.
            change.cleared_fields.append(field.number)
    change.cleared_fields.extend(field.number for field in before if field.name not in _ALWAYS)
    if old is not None and (unknown := _unknown_fields(old)):
        # `ListFields` does not show unknown fields, so the record holds all those of `new`, and all the old ones must
        # be cleared.
        change.cleared_fields.extend(sorted({number for number, _ in unknown}))
    if old is not None and old.meta.created_at_unix_ms == new.meta.created_at_unix_ms:
        part.meta.ClearField("created_at_unix_ms")


def write_status(change: StoreChange, old: Task, new: Task) -> None:
    """Fills in the log record for a task in which only the status and the start time have changed.

    This is a fast path for `write` that does not compare the other fields.
    """
    part = change.object.task
    part.id = new.id
    part.meta.version_index = new.meta.version_index
    part.meta.updated_at_unix_ms = new.meta.updated_at_unix_ms
    part.status.CopyFrom(new.status)
    change.cleared_fields.append(Task.STATUS_FIELD_NUMBER)
    if not old.running_since_unix_ms:
        part.running_since_unix_ms = new.running_since_unix_ms


def rebuild(change: StoreChange, part: Any, old: StoreObject | None) -> StoreObject:
    """Returns the full object that results from applying a log record to the object's previous version.

    `part` is the partial object in the record, and `old` is None for a new object. The fields that a task inherits from
    its service are not filled in; `inherit` does that.
    """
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
            # Copy again, because a protobuf message never frees the memory of cleared fields, which may be large.
            item = copy_of(item)
    return item  # type: ignore[no-any-return]


def _unknown_fields(item: Message) -> set[tuple[int, int]]:
    """Returns the number and the wire type of each top-level field that this version does not know."""
    fields: Any = UnknownFieldSet(item)  # The type stubs do not declare it as iterable.
    return {(field.field_number, field.wire_type) for field in fields}


def _clear_unknown_field(item: Message, number: int) -> None:
    """Removes the field with this number from a message whose type does not declare the field.

    Protobuf can only clear a declared field, so the message is parsed as a temporary type that declares it.
    """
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
    """Shrinks a task's log record by removing the spec, labels and endpoint if they equal its service's.

    `inherit` copies them back. `service` must be the version that is in the store when the record is applied.
    """
    part: Any = change.object.task
    for field, value in part.ListFields():
        if field.number in _INHERITED and _INHERITED[field.number](service) == value:
            part.ClearField(field.name)
            change.inherited_fields.append(field.number)
            change.service_version = service.meta.version_index


def leave_out_previous_spec(change: StoreChange, service: Service) -> None:
    """Shrinks a task's log record by removing its spec if that equals its service's previous revision's.

    `inherit` copies the spec back.
    """
    part = change.object.task
    if part.HasField("spec") and part.spec == service.previous.spec.task:
        part.ClearField("spec")
        change.inherits_previous_spec = True
        change.service_version = service.meta.version_index


def inherit(task: Task, service: Service, change: StoreChange) -> None:
    """Fills in the fields that a task's log record left out, by copying them from the task's service.

    Fields that this version of orch does not know are skipped.

    Raises:
        ValueError: the record inherits a known field, but only a later version knows where its value comes from.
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
