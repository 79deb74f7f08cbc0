"""A group is the volumes that one service or pod writes, according to its spec."""

from collections.abc import Callable

import pytest

from orch_manager.state.volumes.copies import CURRENT
from orch_manager.state.volumes.copy_changes import new_copy
from orch_manager.store.tables import State
from orch_manager.volumes.groups import volume_group
from orch_proto.objects_pb2 import WAIT_REASON_DATA, Service
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME


def service(name: str, *volumes: str) -> Service:
    found = Service(id=name)
    found.spec.annotations.name = name
    found.spec.mode.replicated.replicas = 1
    for volume in volumes:
        source, _, mode = volume.partition(":")
        found.spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=source, read_only=mode == "ro")
    return found


def group(volume: str, *services: Service, elsewhere: str = "") -> str:
    state = State()
    for name in ("a", "b", "c", "a-1", "b-1", "a-2", "b-2"):
        copy = new_copy(name, "other" if name == elsewhere else "node")
        copy.state = CURRENT
        if "-" in name:
            copy.replicas.add(service_name="db", slots=[int(name[-1])])
        state.put(copy)
    for each in services:
        state.put(each)
    return " ".join(volume_group(state, new_copy(volume, "node"), lambda _: True).volumes)


def test_services_that_write_the_same_volume_have_one_group() -> None:
    """A volume on another node neither joins nor links."""
    services = service("db", "a", "b"), service("archiver", "b", "c")
    assert group("a", *services) == "a b c"
    assert group("a", *services, elsewhere="b") == "a"


def test_read_only_mounts_join_nothing() -> None:
    assert group("a", service("db", "a", "b:ro"), service("dump", "a:ro", "c")) == "a"


@pytest.mark.parametrize(
    "change",
    [
        lambda each: each.spec.task.standalone.SetInParent(),
        lambda each: each.spec.mode.replicated_job.SetInParent(),
        lambda each: getattr(each.spec.mode, "global").SetInParent(),
    ],
    ids=["container", "job", "global"],
)
def test_only_replicated_services_join_volumes(change: Callable[[Service], None]) -> None:
    visitor = service("visitor", "a", "b")
    change(visitor)
    assert group("a", service("db", "a"), visitor) == "a"


def test_each_replica_has_its_own_group_unless_they_share_a_volume() -> None:
    per_slot = "a-{{.Task.Slot}}", "b-{{ .Task.Slot }}"
    assert group("a-2", service("db", *per_slot)) == "a-2 b-2"
    assert group("a-2", service("db", *per_slot, "c")) == "a-1 a-2 b-1 b-2 c"


def test_the_stable_revision_counts_until_it_is_replaced() -> None:
    db = service("db", "a", "c")
    db.previous.spec.CopyFrom(service("db", "a", "b").spec)
    assert group("a", db) == "a c"
    db.stable_revision, db.revision = 1, 2
    db.rollout.wait.reason = WAIT_REASON_DATA
    assert group("a", db) == "a b c"
