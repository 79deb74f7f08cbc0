"""Checks a protobuf message against the request limits of its fields, in time that is linear in its size.

The checks are generators that yield None every millisecond or so, which lets a server run other calls in between.
"""

from collections.abc import Iterator
from functools import cache
from typing import Any, Final, NamedTuple, override

from google.protobuf.message import DecodeError, Message

from orch_model.field_keys import with_key
from orch_model.request_limits import named
from orch_model.request_limits.kinds import Choice, FieldLimit, Many, Scalar
from orch_proto import defaults, options_pb2

_VALUES_PER_STEP: Final = 2000
# The wire types of protobuf, which are the lowest three bits of a tag.
_VARINT: Final = 0
_LENGTH_PREFIXED: Final = 2
_FIXED_BYTES: Final = {1: 8, 5: 4}
#: The spec messages of the objects that users know by name, each with the word for its kind.
_OBJECTS: Final = {f"{kind.title()}Spec": kind for kind in ("service", "network", "secret", "config", "volume")}
#: The limits of fields that gRPC defines, and that therefore cannot declare a limit in our options.
_FOREIGN_LIMITS: Final = {"grpc.health.v1.HealthCheckRequest.service": named.NAME}
#: Where a value is nested: (the place of its parent, the parent message, the field, the index in a list).
type _Place = tuple[Any, Any, Any, int | None]


class Violation(NamedTuple):
    """A value in a request that is outside its field's limit, with where it is and why it is refused."""

    #: The object that contains the value, such as "service shop_web". Empty if the value is not part of such an object.
    owner: str
    #: The value's key in a stack file, such as "deploy.restart_policy.delay" or "volumes[2].target".
    key: str
    #: Why the value is refused, such as "has 300 characters, but the limit is 255".
    reason: str

    @override
    def __str__(self) -> str:
        """Returns the violation as an error message, without a full stop."""
        return f"{self.owner}: {self.key} {self.reason}" if self.owner else f"{self.key} {self.reason}"


class _Rule(NamedTuple):
    """The request limits of one protobuf field: on its number of entries, and on each value."""

    many: Many | None
    #: The limit of the value or of each entry. None for messages and booleans.
    each: Scalar | None
    has_messages: bool


@cache
def rule_of(field: Any) -> _Rule:
    """Returns the request limits of a protobuf field, read from its options.

    Raises:
        LookupError: the field does not declare a limit that fits its type.
    """
    limit = _declared_limit(field)
    many = limit if isinstance(limit, Many) else None
    each = limit.each if isinstance(limit, Many) else limit
    is_map = field.message_type is not None and field.message_type.GetOptions().map_entry
    value = field.message_type.fields_by_name["value"] if is_map else field
    if value.enum_type is not None:
        each = Choice(frozenset(value.enum_type.values_by_number))
    needs_each = value.message_type is None and value.type != value.TYPE_BOOL
    limits_count = many is not None
    limits_keys = bool(many and many.key)
    limits_each = each is not None
    fits_type = limits_count == field.is_repeated and limits_keys == is_map and limits_each == needs_each
    if not fits_type:
        raise LookupError(f"{field.full_name} needs a limit that fits its type: see orch_proto/options.proto")
    return _Rule(many, each, value.message_type is not None)


def _declared_limit(field: Any) -> FieldLimit | None:
    options = field.GetOptions().Extensions
    limit = _named_limit(options[options_pb2.limit])
    if most := options[options_pb2.most]:
        limit = limit._replace(most=_number(most))
    if items := options[options_pb2.items]:
        return Many(_number(items), limit, _named_limit(options[options_pb2.map_keys]))
    return limit or _FOREIGN_LIMITS.get(field.full_name)


def _named_limit(name: str) -> Any:
    return getattr(named, name) if name else None


def _number(digits_or_name: str) -> int:
    return int(digits_or_name if digits_or_name.isdigit() else getattr(defaults, digits_or_name))


def violations(message: Message) -> Iterator[Violation]:
    """Yields a `Violation` for each value in a message, at any depth, that is outside its request limit."""
    return filter(None, check_in_steps(message))


def check_in_steps(message: Message) -> Iterator[Violation | None]:
    """Yields a `Violation` for each value in a message that is outside its limit, and None at regular intervals.

    At each None, the caller can let other work run. The entries of a list that is too long are not checked.
    """
    pending: list[tuple[Any, _Place | None]] = [(message, None)]
    work = 0
    while pending:
        current, place = pending.pop()
        work += 1
        for field, value in current.ListFields():
            many, each, has_messages = rule_of(field)
            work += 1
            if many is None:
                if has_messages:
                    pending.append((value, (place, current, field, None)))
                elif each is not None and (reason := each.refusal_reason(value)):
                    yield _violation((place, current, field, None), reason)
                continue
            if reason := many.refusal_reason(value):
                yield _violation((place, current, field, None), reason)
                continue
            is_map = many.key is not None
            for index, entry in enumerate(value):
                item = value[entry] if is_map else entry
                here = (place, current, field, None if is_map else index)
                key_reason = "" if many.key is None else many.key.refusal_reason(entry)
                if key_reason:
                    yield _violation(here, f"has a key that {key_reason}")
                elif each is None:
                    pending.append((item, here))
                elif reason := each.refusal_reason(item):
                    yield _violation(here, f"has a value that {reason}" if is_map else reason)
                work += 1
                if work >= _VALUES_PER_STEP:
                    work = 0
                    yield None
        if work >= _VALUES_PER_STEP:
            work = 0
            yield None


def _violation(place: _Place | None, reason: str) -> Violation:
    steps = []
    while place is not None:
        place, message, field, index = place
        steps.append((message, field, index))
    owner = path = ""
    for message, field, index in reversed(steps):
        if kind := _OBJECTS.get(message.DESCRIPTOR.name):
            if kind == "service" and message.task.HasField("standalone"):
                kind = "container"
            # The name may itself be the value that is too long or not printable.
            name = message.annotations.name[: defaults.SECRET_NAME_LENGTH]
            owner = f"{kind} {name if name.isprintable() else repr(name)}".strip()
            path = ""
        path = with_key(path, field)
        if path and index is not None:
            path += f"[{index}]"
    return Violation(owner, path, reason)


def count_in_steps(data: bytes, descriptor: Any) -> Iterator[Violation | None]:
    """Yields a `Violation` if an encoded message has too many values, and None at intervals while counting.

    This runs before parsing, because parsing cannot be interrupted, and 20 MiB of empty messages take a second and 750
    MiB. It reads only the tags and lengths of the encoding (protobuf.dev/programming-guides/encoding).

    Raises:
        DecodeError: the encoding is not valid.
    """
    if len(data) <= defaults.REQUEST_VALUES:
        return  # Every value takes at least one byte.
    position = 0
    count = 0
    next_pause = _VALUES_PER_STEP
    enclosing = [(len(data), descriptor)]  # (end offset, type) of each message that contains the position
    while position < len(data):
        while position >= enclosing[-1][0]:
            enclosing.pop()
        tag, position = _varint(data, position)
        count += 1
        wire_type = tag & 7
        if wire_type in _FIXED_BYTES:
            position += _FIXED_BYTES[wire_type]
        elif wire_type == _VARINT:
            _, position = _varint(data, position)
        elif wire_type == _LENGTH_PREFIXED:
            length, position = _varint(data, position)
            field = enclosing[-1][1].fields_by_number.get(tag >> 3)
            if field is not None and field.message_type is not None:
                enclosing.append((position + length, field.message_type))
            else:
                is_packed = field is not None and field.type not in (field.TYPE_STRING, field.TYPE_BYTES)
                count += length if is_packed else 0  # In a packed list, each byte can be a number.
                position += length
        else:
            raise DecodeError("proto3 has no groups")
        if count > defaults.REQUEST_VALUES:
            yield Violation("", "the request", f"has more than the limit of {defaults.REQUEST_VALUES} values")
            return
        if count >= next_pause:
            next_pause = count + _VALUES_PER_STEP
            yield None


def _varint(data: bytes, position: int) -> tuple[int, int]:
    """Decodes the protobuf varint at `position`, and returns its value and the position after it."""
    value = 0
    for offset, byte in enumerate(data[position : position + 10]):
        value |= (byte & 0x7F) << 7 * offset
        if byte < 0x80:
            return value, position + offset + 1
    raise DecodeError("a number does not end")
