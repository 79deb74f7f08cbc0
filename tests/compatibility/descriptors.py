"""Compares the protocol of two versions of orch.

Protobuf encodes numbers and not names, so messages, fields and enum values may be renamed. The comparison starts from
a list of names that must stay, and follows field numbers from there.
"""

import importlib
from collections import defaultdict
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
    "Control.Update", "Control.Remove", "Control.WaitSealed", "Relay.HandOverVolumes", "Daemon.NodeInfo",
)  # fmt: skip
#: Messages that are exchanged or stored as JSON, so that the names of their fields and enum values must stay too.
READ_AS_JSON = ("DatastoreSpec", "NodeInfoResponse", "HostSummary", "MembershipState", "NodeRole")
_PACKAGE = ".orch.v1."


class _Declaration(NamedTuple):
    """A field, an enum value or a method."""

    #: The full name of the message or enum that it is part of. A method is its own parent.
    parent: str
    name: str
    number: int
    #: What decides how it is encoded, apart from its number.
    encoding: str = ""
    #: The full names of the messages and enums that it refers to.
    types: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"{self.parent}.{self.name} = {self.number} {self.encoding}"


def current() -> FileDescriptorSet:
    """Returns the descriptors of this version. The APIs of etcd and BuildKit are not orch's to promise."""
    descriptors = FileDescriptorSet()
    for source in sorted(Path(orch_proto.__file__).parent.glob("*.proto")):
        if source.stem not in ("etcd", "buildkit"):
            importlib.import_module(f"orch_proto.{source.stem}_pb2").DESCRIPTOR.CopyToProto(descriptors.file.add())
    return descriptors


def broken_storage(released: FileDescriptorSet, later: FileDescriptorSet) -> list[str]:
    """Returns the parts of stored messages that a later version has changed, or removed without reserving them."""
    return _broken(released, later, STORED, _reserved(later))


def broken_upgrade(released: FileDescriptorSet, later: FileDescriptorSet) -> list[str]:
    """Like `broken_storage` for the calls of an upgrade."""
    return _broken(released, later, UPGRADE_CALLS, _reserved(later))


def _reserved(descriptors: FileDescriptorSet) -> set[tuple[str, int]]:
    reserved = set()
    for file in descriptors.file:
        for kind in (*file.message_type, *file.enum_type):
            for numbers in kind.reserved_range:
                end = numbers.end + 1 if isinstance(kind, EnumDescriptorProto) else numbers.end
                reserved.update((_PACKAGE + kind.name, number) for number in range(numbers.start, end))
    return reserved


def _broken(
    released: FileDescriptorSet, later: FileDescriptorSet, roots: Iterable[str], dropped: Container[tuple[str, int]]
) -> list[str]:
    """Returns the released declarations below the roots that the later version would not decode in the same way."""
    old_members, new_members = _by_parent(released), _by_parent(later)
    released_types = {_PACKAGE + message.name for file in released.file for message in file.message_type}
    released_types.update(old_members)
    broken: set[str] = set()
    # Each pair holds the released and the later name of one message, enum or method.
    pending = {(_PACKAGE + root, _PACKAGE + root) for root in roots}
    compared: set[tuple[str, str]] = set()
    while pending:
        old_parent, new_parent = pending.pop()
        compared.add((old_parent, new_parent))
        for old in old_members[old_parent]:
            if (old_parent, old.number) in dropped or (new_parent, old.number) in dropped:
                continue
            new = _counterpart(old, new_members[new_parent])
            if new is None or _refers_to_another_type(old, new, released_types):
                broken.add(str(old))
            else:
                pending |= set(zip(old.types, new.types, strict=True)) - compared
    return sorted(broken)


def _counterpart(old: _Declaration, members: list[_Declaration]) -> _Declaration | None:
    """Returns the later declaration that decodes the values of a released one, or None."""
    # Looking for the name first finds two fields that have swapped their numbers.
    matches = [each for each in members if each.name == old.name]
    if old.parent.removeprefix(_PACKAGE) not in READ_AS_JSON:
        matches = matches or [each for each in members if each.number == old.number]
    return next((each for each in matches if (each.number, each.encoding) == (old.number, old.encoding)), None)


def _refers_to_another_type(old: _Declaration, new: _Declaration, released_types: Container[str]) -> bool:
    """Returns whether a type was replaced by a different one of the release. A renamed type has a new name."""
    return any(was != now and now in released_types for was, now in zip(old.types, new.types, strict=True))


def _by_parent(descriptors: FileDescriptorSet) -> dict[str, list[_Declaration]]:
    members = defaultdict(list)
    for each in _declarations(descriptors):
        members[each.parent].append(each)
    return members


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
                streams = f"client_streaming={method.client_streaming} server_streaming={method.server_streaming}"
                yield _Declaration(name, method.name, 0, streams, (method.input_type, method.output_type))


def _of_message(scope: str, message: DescriptorProto) -> Iterator[_Declaration]:
    name = f"{scope}.{message.name}"
    for field in message.field:
        kind = f"{FieldDescriptorProto.Label.Name(field.label)} {FieldDescriptorProto.Type.Name(field.type)}"
        if field.HasField("oneof_index"):
            oneof = message.oneof_decl[field.oneof_index].name
            # `optional` is a oneof that is named after its only field.
            kind += ", optional" if oneof == f"_{field.name}" else f", in {oneof}"
        yield _Declaration(name, field.name, field.number, kind, (field.type_name,) if field.type_name else ())
    for nested in message.nested_type:
        yield from _of_message(name, nested)
    for enum in message.enum_type:
        yield from _of_enum(name, enum)


def _of_enum(scope: str, enum: EnumDescriptorProto) -> Iterator[_Declaration]:
    name = f"{scope}.{enum.name}"
    return (_Declaration(name, value.name, value.number) for value in enum.value)
