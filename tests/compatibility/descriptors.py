"""Compares versions of the protocol."""

from __future__ import annotations

import importlib
from collections.abc import Iterator
from pathlib import Path

from google.protobuf.descriptor_pb2 import DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet

import orch_proto


def current() -> FileDescriptorSet:
    """Returns the descriptors of this version. etcd's API is not orch's to promise."""
    descriptors = FileDescriptorSet()
    for source in sorted(Path(orch_proto.__file__).parent.glob("*.proto")):
        if source.stem != "etcd":
            importlib.import_module(f"orch_proto.{source.stem}_pb2").DESCRIPTOR.CopyToProto(descriptors.file.add())
    return descriptors


def broken_declarations(released: FileDescriptorSet, later: FileDescriptorSet) -> list[str]:
    """Returns the released declarations that a later version has removed or changed."""
    return sorted(set(_declarations(released)) - set(_declarations(later)))


def _declarations(descriptors: FileDescriptorSet) -> Iterator[str]:
    for file in descriptors.file:
        # The file counts too, because Python programs import the types from its module.
        scope = f"{file.name}: {file.package}"
        for message in file.message_type:
            yield from _of_message(scope, message)
        for enum in file.enum_type:
            yield from _of_enum(scope, enum)
        for service in file.service:
            for method in service.method:
                request = "stream " * method.client_streaming + method.input_type
                response = "stream " * method.server_streaming + method.output_type
                yield f"{scope}.{service.name}.{method.name}({request}) returns ({response})"


def _of_message(scope: str, message: DescriptorProto) -> Iterator[str]:
    yield (scope := f"{scope}.{message.name}")
    for field in message.field:
        kind = f"{FieldDescriptorProto.Label.Name(field.label)} {FieldDescriptorProto.Type.Name(field.type)}"
        # `optional` is a oneof as well.
        oneof = f" in {message.oneof_decl[field.oneof_index].name}" if field.HasField("oneof_index") else ""
        yield f"{scope}.{field.name} = {field.number}, {kind}{field.type_name}{oneof}"
    for nested in message.nested_type:
        yield from _of_message(scope, nested)
    for enum in message.enum_type:
        yield from _of_enum(scope, enum)


def _of_enum(scope: str, enum: EnumDescriptorProto) -> Iterator[str]:
    return (f"{scope}.{enum.name}.{value.name} = {value.number}" for value in enum.value)
