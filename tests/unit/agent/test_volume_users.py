"""Determining which volumes a task uses."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from orch_agent.errors import TaskFailure
from orch_agent.task.setup.mounts import build_mounts, mounts_volume
from orch_agent.volumes.errors import VolumeInUse
from orch_agent.volumes.store import VolumeStore
from orch_model.templates.placeholders import NodeFacts
from orch_model.volumes.anonymous import anonymous_name
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME


def test_a_task_uses_its_named_and_its_anonymous_volumes() -> None:
    """Placeholders in volume names are expanded, and a bind mount with the same name does not count."""
    task = Task(id="t1", service_name="db", slot=2)
    task.spec.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data-{{.Task.Slot}}", target="/data")
    task.spec.container.mounts.add(type=MOUNT_TYPE_BIND, source="etc", target="/etc")
    names = ("data-2", anonymous_name("t1", "/cache"), "data-1", "etc", anonymous_name("t10", "/cache"))
    assert [mounts_volume(task, name, NodeFacts("n1", "one")) for name in names] == [True, True, False, False, False]


def test_a_node_protects_a_diverged_copy_that_the_managers_do_not_know(tmp_path: Path) -> None:
    """No task mounts it, and only a removal that names it deletes it."""
    volumes, task = VolumeStore(tmp_path), Task(id="t1")
    volumes.ensure("data")
    volumes.supersede("data", 1, is_kept=True)
    task.spec.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data", target="/data")
    with pytest.raises(TaskFailure, match="orch volume export --from one data"):
        build_mounts(task, Mock(), (), node=NodeFacts("n1", "one"), volumes=volumes, mounted={}, binds={})
    with pytest.raises(VolumeInUse, match="data that no other has"):
        volumes.remove("data")
    volumes.remove("data", even_if_kept=True)


def test_a_host_that_joins_mounts_its_earlier_data_only_if_the_managers_expect_it(tmp_path: Path) -> None:
    """A global task is assigned before the leader has seen the disk."""
    volumes, task = VolumeStore(tmp_path), Task(id="t1")
    Path(volumes.ensure("data").path, "orders").touch()
    volumes.ensure("empty")
    volumes.keep_all()
    assert not volumes.is_kept("empty")
    task.spec.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data", target="/data")
    image, node = Mock(config=Mock(volumes=())), NodeFacts("n1", "one")
    with pytest.raises(TaskFailure, match="earlier copy of volume data"):
        build_mounts(task, image, (), node=node, volumes=volumes, mounted={}, binds={})
    task.expected_volumes["data"] = 0
    assert build_mounts(task, image, (), node=node, volumes=volumes, mounted={}, binds={})
