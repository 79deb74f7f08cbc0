"""The protocol keeps everything that a release has declared."""

from collections.abc import Callable
from typing import Any

import pytest
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorSet

from compatibility.descriptors import broken_declarations, current
from compatibility.fixtures import RELEASES, Release


def test_a_release_is_recorded() -> None:
    """Without fixtures, the tests in this directory would be skipped."""
    assert "0.1.0" in map(str, RELEASES)


@pytest.mark.parametrize("release", RELEASES, ids=str)
def test_released_declarations_are_unchanged(release: Release) -> None:
    """No field, enum value or method is removed, renumbered, retyped or renamed."""
    released = FileDescriptorSet.FromString((release.directory / "protocol.binpb").read_bytes())
    assert not broken_declarations(released, current())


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
    return broken_declarations(current(), later)


@pytest.mark.parametrize(
    ("path", "attribute", "value"),
    [
        ("Meta.version_index", "name", "index"),
        ("Meta.version_index", "number", 99),
        ("Meta.version_index", "type", FieldDescriptorProto.TYPE_INT64),
        ("Meta.version_index", "label", FieldDescriptorProto.LABEL_REPEATED),
        ("Task.status", "type_name", ".orch.v1.NodeStatus"),
        ("Limits.pids", "oneof_index", 1),
        ("Annotations.LabelsEntry.value", "type", FieldDescriptorProto.TYPE_BYTES),
        ("TaskState.TASK_STATE_READY", "name", "TASK_STATE_PREPARED"),
        ("TaskState.TASK_STATE_READY", "number", 385),
        ("VolumeTransfer.Kind.KIND_MOVE", "number", 9),
        ("Control.Get", "name", "Read"),
        ("Control.Get", "input_type", ".orch.v1.ListRequest"),
        ("Control.Get", "output_type", ".orch.v1.ListResponse"),
        ("Control.Get", "client_streaming", True),
        ("Control.Watch", "server_streaming", False),
    ],
)
def test_a_change_is_found(path: str, attribute: str, value: object) -> None:
    """The comparison names exactly the declaration that was changed."""
    (broken,) = changed(path, lambda declaration: setattr(declaration, attribute, value))
    assert f"orch.v1.{path}" in broken


@pytest.mark.parametrize(("path", "members"), [("Meta", "field"), ("TaskState", "value"), ("Control", "method")])
def test_a_removal_is_found_and_an_addition_is_not(path: str, members: str) -> None:
    """A later version may only add."""
    (broken,) = changed(path, lambda declaration: getattr(declaration, members).pop())
    assert f"orch.v1.{path}." in broken
    assert not changed(path, lambda declaration: getattr(declaration, members).add(name="added"))
