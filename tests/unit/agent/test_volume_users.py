"""Determining which volumes a task uses."""

from orch_agent.task.setup.mounts import mounts_volume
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
