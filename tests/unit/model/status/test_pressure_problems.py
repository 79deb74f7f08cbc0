"""What `find_problems` says about a node's resource pressure."""

from dataclasses import replace

from orch_gateway.web.rows import RowTables
from orch_manager.api.cluster_status import _response
from orch_model.request_limits.check import violations
from orch_model.resource_pressure import hide_consumers
from orch_model.status.problems import find_problems
from orch_model.status.snapshot import Snapshot
from orch_proto.objects_pb2 import NODE_STATE_DOWN, Consumer, Stack, Task
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, Capacity
from support.status.snapshots import healthy, only


def _filled_by(*consumers: Consumer) -> Snapshot:
    snapshot = healthy(replicas=1)
    disk = Capacity(resource="space", path="/state", used=97 << 30, free=3 << 30)
    snapshot.nodes["n2"].description.resource_pressures.add(capacity=disk, consumers=consumers)
    return snapshot


def test_the_advice_is_for_the_largest_consumer() -> None:
    problem = only(_filled_by(Consumer(kind="cache", amount=60 << 30), Consumer(kind="logs", amount=20 << 30)))
    assert problem.summary == "has a disk that is 97% full"
    assert problem.cause == "/state has 3G of 100G free; most is used by the build cache (60G), logs (20G)"
    assert problem.command == "orch builder prune --node node-2"
    assert only(_filled_by()).command == only(_filled_by(Consumer(kind="new"))).command


def test_pruning_images_is_only_advice() -> None:
    """The command must lose no data, and an unused image may be the only copy of a base that was loaded."""
    problem = only(_filled_by(Consumer(kind="images", amount=60 << 30)))
    assert problem.command == "orch system df --node node-2"
    assert "`orch image prune -a --node node-2`" in problem.advice


def test_a_small_consumer_is_not_said_to_use_most() -> None:
    assert only(_filled_by(Consumer(kind="logs", amount=2 << 30))).cause.endswith("many consumers include logs (2G)")


def test_a_team_sees_only_its_own_names() -> None:
    snapshot = _filled_by(*(Consumer(kind="volume", name=f"{team}_data", team=team) for team in ("bank", "shop")))
    hide_consumers(snapshot.nodes["n2"], lambda team: team == "shop")
    assert "bank" not in str(snapshot.nodes)
    assert "shop_data" in only(snapshot).cause
    assert "admin" in only(snapshot).advice


def test_a_full_disk_follows_from_the_pressure_but_a_power_cut_does_not() -> None:
    snapshot = _filled_by()
    key = only(snapshot).key
    node = snapshot.nodes["n2"]
    node.description.problems.append("/state is full")
    node.description.resource_pressures[0].blocks_tasks = True
    assert {each.key: each.caused_by for each in find_problems(snapshot)} == {key: "", "node/n2": key}
    node.status.state = NODE_STATE_DOWN
    assert not only(replace(snapshot)).caused_by


def test_a_node_cannot_invent_new_problems_without_end() -> None:
    """Each key is announced and stored, and those of a failed node are not cleared."""
    snapshot = _filled_by()
    pressures = snapshot.nodes["n2"].description.resource_pressures
    pressures.append(pressures[0])
    pressures[1].number = 1
    keys: set[str] = set()
    for number in range(10):
        pressures[1].capacity.path = f"/{number}"
        keys.update(each.key for each in find_problems(snapshot))
    assert len(keys) == 2
    assert not list(violations(pressures[1]))
    pressures[1].number = 16
    assert list(violations(pressures[1]))


def test_a_disk_keeps_its_key_when_another_recovers() -> None:
    """Otherwise the recovery would be announced for the disk that is still full."""
    snapshot = _filled_by()
    pressures = snapshot.nodes["n2"].description.resource_pressures
    pressures.add(capacity=Capacity(resource="space", path="/volumes", used=99, free=1), number=1)
    (key,) = (each.key for each in find_problems(snapshot) if "/volumes" in each.cause)
    del pressures[0]
    assert only(snapshot).key == key


def test_a_stack_is_not_well_while_the_disk_of_its_volume_is_full() -> None:
    """Another node's disk is not its concern."""
    snapshot = _filled_by()
    snapshot.services["s"].stack_id = "k"
    snapshot = replace(snapshot, stacks={"k": Stack(id="k", annotations={"name": "shop"})})
    task = snapshot.tasks["t1"]
    snapshot.services["s"].spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="shop_data")
    assert not _response(replace(snapshot), "shop").problems
    task.node_id = "n2"
    assert [each.name for each in _response(replace(snapshot), "shop").problems] == ["node-2"]
    (row,) = RowTables().update(snapshot, "", find_problems(replace(snapshot)))["problems"]
    assert row["stacks"] == ["shop"]
    moved = Task()
    moved.CopyFrom(task)
    moved.id, moved.node_id = "t2", "n1"
    moved.meta.created_at_unix_ms += 1
    assert not _response(replace(snapshot, tasks={"t1": task, "t2": moved}), "shop").problems


def test_a_size_is_rounded_to_the_largest_unit_that_leaves_two_digits() -> None:
    """Rounding to a single digit could be wrong by a third."""
    for amount, text in ((11 << 40, "11T"), (11 << 30, "11G"), (11 << 20, "11M"), (11 << 10, "11K")):
        assert f"({text})" in only(_filled_by(Consumer(kind="logs", amount=amount + amount // 100))).cause
