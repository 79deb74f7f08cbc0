"""The protocol keeps the messages that any release has stored, and what an upgrade from the previous one needs."""

from collections.abc import Callable
from typing import Any

import pytest
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorSet

from compatibility.descriptors import READ_AS_JSON, STORED, UPGRADE_CALLS, broken_storage, broken_upgrade, current
from compatibility.fixtures import PREVIOUS, RELEASES, Release

#: What 0.1.0 changed in the protocol of commit 75712514, and why the stored data still opens.
CHANGED_BEFORE_0_1_0 = {
    ".orch.v1.Assignment.service",  # never stored
    ".orch.v1.AutoscaleConfig.metric_query",  # refused by admission
    ".orch.v1.AutoscaleConfig.metric_target",
    ".orch.v1.ChangeAction.CHANGE_ACTION_UPDATE",  # now CHANGE_ACTION_REPLACE
    ".orch.v1.Cluster.unlock_keys",  # converted by first_format.py
    ".orch.v1.Privileges.allow_new_privileges",
    ".orch.v1.TaskStatus.notice",  # empty now equals absent
}


def test_a_release_is_recorded() -> None:
    """Without fixtures, the tests in this directory would be skipped."""
    assert RELEASES


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_stored_messages_are_unchanged(release: Release) -> None:
    """None of their fields and enum values is renumbered or retyped, and no number is used again."""
    broken = {each.partition(" ")[0] for each in broken_storage(release.protocol, current())}
    assert broken == (CHANGED_BEFORE_0_1_0 if release is RELEASES[0] else set()), (
        "reserve the number of a removed field, and declare the field in old_fields.proto if a step needs its value"
    )


def test_the_last_release_can_be_upgraded() -> None:
    """Its nodes and managers understand this version until it is their turn."""
    assert not broken_upgrade(PREVIOUS.protocol, current())


def test_the_guarded_names_exist() -> None:
    """A misspelt name would guard nothing."""
    descriptors = current()
    assert all(find(descriptors, name) for name in (*STORED, *UPGRADE_CALLS, *READ_AS_JSON))


def find(descriptors: FileDescriptorSet, path: str) -> Any:
    """Returns a declaration, such as "Meta.version_index"."""
    candidates: Any = descriptors.file
    for name in path.split("."):
        children = (child for parent in candidates for field, group in parent.ListFields() for child in _listed(group))
        candidates = [child for child in children if getattr(child, "name", "") == name]
    return candidates[0]


def _listed(value: Any) -> Any:
    return value if hasattr(value, "add") else ()


def changed(path: str, edit: Callable[[Any], object]) -> list[str]:
    later = current()
    edit(find(later, path))
    return sorted({*broken_storage(current(), later), *broken_upgrade(current(), later)})


@pytest.mark.parametrize(
    ("path", "attribute", "value"),
    [
        ("DatastoreSpec.prefix", "name", "root"),
        ("Meta.version_index", "number", 99),
        ("Meta.version_index", "type", FieldDescriptorProto.TYPE_INT64),
        ("Meta.version_index", "label", FieldDescriptorProto.LABEL_REPEATED),
        ("Task.status", "type_name", ".orch.v1.NodeStatus"),
        ("Limits.pids", "oneof_index", 1),
        ("Annotations.LabelsEntry.value", "type", FieldDescriptorProto.TYPE_BYTES),
        ("NodeRole.NODE_ROLE_WORKER", "name", "NODE_ROLE_AGENT"),
        ("TaskState.TASK_STATE_READY", "number", 385),
        ("Control.Get", "name", "Read"),
        ("Control.Get", "input_type", ".orch.v1.ListRequest"),
        ("Control.Get", "output_type", ".orch.v1.ListResponse"),
        ("Control.Get", "client_streaming", True),
        ("Control.Backup", "server_streaming", False),
    ],
)
def test_a_change_is_found(path: str, attribute: str, value: object) -> None:
    """The comparison names exactly the declaration that was changed."""
    (broken,) = changed(path, lambda declaration: setattr(declaration, attribute, value))
    assert f"orch.v1.{path}" in broken


def test_names_may_change() -> None:
    """The fields of a renamed message are still compared."""
    later = current()
    find(later, "Meta.version_index").name = "index"
    find(later, "TaskState.TASK_STATE_READY").name = "TASK_STATE_PREPARED"
    find(later, "Task.status").type_name = ".orch.v1.TaskReport"
    find(later, "TaskStatus").name = "TaskReport"
    assert not broken_storage(current(), later)

    find(later, "TaskReport.state").number = 9999
    (broken,) = broken_storage(current(), later)
    assert "orch.v1.TaskStatus.state" in broken


def test_swapped_numbers_are_found() -> None:
    """Two fields of one type that swap their numbers are not taken for renamed ones."""
    later = current()
    first, second = find(later, "Task.service_id"), find(later, "Task.node_id")
    first.number, second.number = second.number, first.number
    assert len(broken_storage(current(), later)) == 2


@pytest.mark.parametrize(("path", "members"), [("Meta", "field"), ("TaskState", "value"), ("Raft", "method")])
def test_a_removal_is_found_and_an_addition_is_not(path: str, members: str) -> None:
    """A later version may only add to what is guarded."""
    (broken,) = changed(path, lambda declaration: getattr(declaration, members).pop())
    assert f"orch.v1.{path}." in broken
    assert not changed(path, lambda declaration: getattr(declaration, members).add(name="added"))


def test_the_rest_of_the_protocol_may_change() -> None:
    """So may a stored field or one of an upgrade's call, if its number is never used again."""

    def retire(message: Any) -> None:
        number = message.field.pop().number
        message.reserved_range.add(start=number, end=number + 1)

    assert not changed("Control.Rebalance", lambda method: setattr(method, "name", "Other"))
    assert not changed("ApplyStackRequest", lambda message: message.field.pop())
    assert changed("UpdateRequest", lambda message: message.field.pop())
    assert not changed("UpdateRequest", retire)
    assert not changed("Meta", retire)
