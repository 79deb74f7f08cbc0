"""Compares versions of the protocol."""

from __future__ import annotations

import importlib
from collections.abc import Container, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from google.protobuf.descriptor_pb2 import DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet

import orch_proto

#: The messages in logs, snapshots, backups and state files. Add every message that a release starts to store.
STORED = (
    "StoreChanges", "StoreSnapshotHeader", "RegistryLogin", "BackupPart", "ClusterEvent", "EventCoverage",
    "RaftMembership", "RaftMembershipChange", "DatastoreAccess", "StagedMigration",
    "AssignmentSet", "AssignedPolicy", "UsageResult", "AuditRecord",
)  # fmt: skip
#: What nodes of two releases call on each other, and what `orch node upgrade` and its advice call on an old manager.
UPGRADE_CALLS = (
    "Raft.Stream", "Raft.Snapshot", "Raft.Join", "Raft.Probe", "Raft.GetDatastore",
    "Dispatcher.Attach", "Relay.Open", "Relay.FetchImage", "Relay.WantedImages", "CA.IssueNodeCertificate",
    "Control.Get", "Control.List", "Control.ClusterInfo", "Control.GetUnlockKey", "Control.Backup",
    "Control.Update", "Control.Remove", "Daemon.NodeInfo",
)  # fmt: skip
#: Fields of stored messages that 0.2.0 declares only for the release before it. It needs none of their values.
_RETIRED_FIELDS = {
    "AssignedPolicy": (1, 2, 110),
    "Cluster": (1001,),
    "ClusterSpec": (30, 35, 430),
    "Network": (150,),
    "NodeSpec": (30,),
    "Service": (5, 6, 13, 14, 221, 222, 950),
    "ServiceEndpoints": (480, 481),
    "Task": (110,),
    "TaskSpec": (160,),
}
_PACKAGE = ".orch.v1."
_RETIRED = {(_PACKAGE + message, number) for message, numbers in _RETIRED_FIELDS.items() for number in numbers}


class _Declaration(NamedTuple):
    """A field, an enum value or a method."""

    #: The message or enum that it is part of. A method is its own owner.
    owner: str
    number: int
    text: str
    #: The messages and enums that it refers to.
    types: tuple[str, ...] = ()


def current() -> FileDescriptorSet:
    """Returns the descriptors of this version. The APIs of etcd and BuildKit are not orch's to promise."""
    descriptors = FileDescriptorSet()
    for source in sorted(Path(orch_proto.__file__).parent.glob("*.proto")):
        if source.stem not in ("etcd", "buildkit"):
            importlib.import_module(f"orch_proto.{source.stem}_pb2").DESCRIPTOR.CopyToProto(descriptors.file.add())
    return descriptors


def broken_storage(released: FileDescriptorSet, later: FileDescriptorSet) -> list[str]:
    """Returns the parts of stored messages that a later version has removed or changed."""
    return sorted(each.text for each in _reachable(released, STORED, _RETIRED) - set(_declarations(later)))


def broken_upgrade(released: FileDescriptorSet, later: FileDescriptorSet) -> list[str]:
    """Like `broken_storage` for the calls of an upgrade. A field may go if its number is reserved."""
    reserved = {
        (_PACKAGE + message.name, number)
        for file in later.file
        for message in file.message_type
        for numbers in message.reserved_range
        for number in range(numbers.start, numbers.end)
    }
    return sorted(
        each.text for each in _reachable(released, UPGRADE_CALLS, reserved | _RETIRED) - set(_declarations(later))
    )


def _reachable(
    descriptors: FileDescriptorSet, roots: Iterable[str], dropped: Container[tuple[str, int]] = ()
) -> set[_Declaration]:
    declared = {each for each in _declarations(descriptors) if (each.owner, each.number) not in dropped}
    found: set[_Declaration] = set()
    owners = {_PACKAGE + root for root in roots}
    while owners:
        added = {each for each in declared - found if each.owner in owners}
        found |= added
        owners = {name for each in added for name in each.types}
    return found


def _declarations(descriptors: FileDescriptorSet) -> Iterator[_Declaration]:
    for file in descriptors.file:
        scope = f".{file.package}"
        for message in file.message_type:
            yield from _of_message(scope, message)
        for enum in file.enum_type:
            yield from _of_enum(scope, enum)
        for service in file.service:
            for method in service.method:
                name = f"{scope}.{service.name}.{method.name}"
                request = "stream " * method.client_streaming + method.input_type
                response = "stream " * method.server_streaming + method.output_type
                yield _Declaration(
                    name, 0, f"{name}({request}) returns ({response})", (method.input_type, method.output_type)
                )


def _of_message(scope: str, message: DescriptorProto) -> Iterator[_Declaration]:
    name = f"{scope}.{message.name}"
    for field in message.field:
        kind = f"{FieldDescriptorProto.Label.Name(field.label)} {FieldDescriptorProto.Type.Name(field.type)}"
        # `optional` is a oneof as well.
        oneof = f" in {message.oneof_decl[field.oneof_index].name}" if field.HasField("oneof_index") else ""
        text = f"{name}.{field.name} = {field.number}, {kind}{field.type_name}{oneof}"
        yield _Declaration(name, field.number, text, (field.type_name,))
    for nested in message.nested_type:
        yield from _of_message(name, nested)
    for enum in message.enum_type:
        yield from _of_enum(name, enum)


def _of_enum(scope: str, enum: EnumDescriptorProto) -> Iterator[_Declaration]:
    name = f"{scope}.{enum.name}"
    return (_Declaration(name, value.number, f"{name}.{value.name} = {value.number}") for value in enum.value)
