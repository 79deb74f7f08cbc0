"""Determining which volumes a task uses."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock, patch

import pytest

from orch_agent.backups.snapshots.freezing import TaskFreezer
from orch_agent.errors import TaskFailure
from orch_agent.task.freeze_gate import FreezeGate
from orch_agent.task.leases import NodeLeases
from orch_agent.task.setup.mounts import build_mounts
from orch_agent.volumes.errors import VolumeInUse
from orch_agent.volumes.store import VolumeStore
from orch_agent.worker.in_use import InUse
from orch_model.templates.placeholders import NodeFacts, expand
from orch_model.volumes.anonymous import anonymous_name
from orch_proto.dispatcher_pb2 import LeaseAnswer
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME


def test_a_task_uses_its_named_and_its_anonymous_volumes() -> None:
    """Placeholders in volume names are expanded, and a bind mount with the same name does not count."""
    task = Task(id="t1", service_name="db", slot=2)
    task.spec.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data-{{.Task.Slot}}", target="/data")
    task.spec.container.mounts.add(type=MOUNT_TYPE_BIND, source="etc", target="/etc")
    names = ("data-2", anonymous_name("t1", "/cache"), "data-1", "etc", anonymous_name("t10", "/cache"))
    worker = Mock(controllers={task.id: Mock(task=task, prepared=None, is_finished=False)})
    in_use = InUse(lambda: NodeFacts("n1", "one"), lambda: worker, Mock(), Mock())
    assert [bool(in_use.mounting_tasks(name)) for name in names] == [True, True, False, False, False]
    in_use = InUse(lambda: NodeFacts("n1", "one"), lambda: worker, Mock(mounting_containers=lambda _name: {}), Mock())
    assert list(in_use.users(names).values()) == [["db.2"], ["db.2"], [], [], []]


def test_a_node_protects_a_diverged_copy_that_the_managers_do_not_know(tmp_path: Path) -> None:
    """No task mounts it, and only a removal that names it deletes it."""
    volumes, task = VolumeStore(tmp_path), Task(id="t1")
    volumes.ensure("data")
    volumes.mark_stale("data", 1, is_kept=True)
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


@pytest.mark.parametrize("work", ["fence", "replace", "freeze"])
def test_mounts_are_not_expanded_again_for_each_volume(tmp_path: Path, work: str) -> None:
    """A team chooses both numbers, and this work runs on the daemon's event loop."""
    task, names = Task(id="t1", slot=1), [f"v{number}-1" for number in range(50)]
    for number, name in enumerate(names):
        task.spec.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=f"v{number}-" + "{{.Task.Slot}}")
        (tmp_path / name).touch()
    controller, network = Mock(task=task, prepared=None), AsyncMock()
    worker = Mock(controllers={task.id: controller})
    mounted = InUse(lambda: NodeFacts("n1", "one"), lambda: worker, Mock(), Mock()).named_volumes
    leases = NodeLeases(
        tmp_path,
        tmp_path / ".saved",
        network,
        controllers=lambda: [controller],
        named_volumes=mounted,
        adopted=Mock(),
        check_pool=Mock(),
    )
    with patch("orch_agent.task.setup.mounts.expand", wraps=expand) as expanding:
        if work == "fence":
            asyncio.run(leases.fence_before_start(controller))
            network.call.assert_awaited_once()
        elif work == "replace":
            leases._accept(LeaseAnswer(replaced=names), 0)
            assert leases._until_ms.keys() == set(names)
        else:
            freezer = TaskFreezer(tmp_path, worker, FreezeGate(), mounted)
            asyncio.run(freezer.run_frozen([f"other-{name}" for name in names], AsyncMock(), 1))
    assert 0 < expanding.call_count < 10 * len(names)


def test_mounts_are_expanded_again_only_after_a_change() -> None:
    """A listing asks about every task for each volume, and so does each renewal of a lease, on the event loop."""
    task = Task(id="t1", service_name="db", slot=1)
    task.spec.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="{{.Node.Hostname}}")
    controller, node = Mock(task=task, prepared=None, is_finished=False), Mock(return_value=NodeFacts("n1", "one"))
    in_use = InUse(node, lambda: Mock(controllers={task.id: controller}), Mock(), Mock())
    with patch("orch_agent.task.setup.mounts.expand", wraps=expand) as expanding:
        assert [in_use.mounting_tasks(name) for name in ("one", "two")] == [["db.1"], []]
        assert in_use.named_volumes(task) == {"one"}
    assert expanding.call_count == 1
    node.return_value = NodeFacts("n1", "two")
    assert in_use.named_volumes(task) == {"two"}
    controller.prepared = Mock(volumes={"/data": "one"})
    assert in_use.named_volumes(task) == {"one", "two"}
    assert in_use.named_volumes(Task(id="t1")) == {"one"}
