"""Finds every field that a request can have, by walking the definitions of the API."""

from collections.abc import Iterator
from typing import Any

from google.protobuf import message_factory

from support.rpc import contract

#: The fields that lead from a request to one of its values.
FieldPath = tuple[Any, ...]


def request_types() -> dict[str, Any]:
    """Returns the request class of each method, such as "Control/Get"."""
    return {
        path.rpartition(".")[2]: message_factory.GetMessageClass(method.input_type)
        for path, method in contract.methods().items()
    }


def is_map(field: Any) -> bool:
    """Returns whether a field is a map."""
    return field.message_type is not None and field.message_type.GetOptions().map_entry


def value_field(field: Any) -> Any:
    """Returns the field that describes the values of a map, or else the field itself."""
    return field.message_type.fields_by_name["value"] if is_map(field) else field


def field_paths(descriptor: Any) -> Iterator[FieldPath]:
    """Yields the path of every field of a message, at any depth."""
    for field in descriptor.fields:
        yield (field,)
        if (inner := value_field(field).message_type) is not None:
            yield from ((field, *rest) for rest in field_paths(inner))


def parent_of(message: Any, path: FieldPath) -> Any:
    """Returns the message that has the last field of a path. Missing messages on the way are created."""
    for field in path[:-1]:
        value = getattr(message, field.name)
        if is_map(field):
            message = value["key"]
        elif field.is_repeated:
            message = value[0] if value else value.add()
        else:
            message = value
            message.SetInParent()
    return message
