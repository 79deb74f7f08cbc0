"""The leader does not repeat a pass over all services or copies for each volume."""

from collections.abc import Callable, Sequence
from unittest.mock import Mock, call, patch

import pytest

from orch_manager.admission.policy_warnings import policy_warnings
from orch_manager.admission.volume_policies import check_policies, write_policy_labels
from orch_manager.state import task_states
from orch_manager.state.volumes.copies import CURRENT, kept_copies
from orch_manager.state.volumes.copy_changes import new_copy
from orch_manager.store.tables import State
from orch_manager.volumes.operations.shutdowns import _groups_on
from orch_manager.volumes.placement import suitable_targets
from orch_manager.volumes.standbys.groups import group_of
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import NODE_STATE_READY, WAIT_REASON_DATA, Node, Service, Volume, VolumeCopy
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME

NAMES = [f"v{number}" for number in range(30)]


def record(name: str) -> Volume:
    volume = Volume(id=name)
    volume.spec.annotations.name = name
    volume.spec.standby_ms = 60_000
    return volume


def mounting_service(name: str, volumes: Sequence[str]) -> Service:
    service = Service(id=name)
    service.spec.annotations.name = name
    service.spec.mode.replicated.replicas = 1
    for volume in volumes:
        service.spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=volume, target=f"/{volume}")
    return service


def running(*services: Service) -> State:
    """Returns a state in which node a has all copies, and runs the services."""
    state = State()
    for node_id in "abc":
        state.put(Node(id=node_id, status={"state": NODE_STATE_READY}))
    for name in NAMES:
        copy = new_copy(name, "a")
        copy.state = CURRENT
        copy.standby.node_id = "b"
        state.put(copy)
    for service in services:
        task = task_states.new_task(service, 1, task_id=service.id, now_ms=0)
        task.node_id = "a"
        task.status.state = task_states.RUNNING
        state.put(service)
        state.put(task)
    return state


def chains() -> State:
    """Services link the first 20 volumes, and the last 10."""
    state = running(*(mounting_service(f"s{first}", NAMES[first : first + 2]) for first in range(29) if first != 19))
    for name in NAMES:
        state.put(record(name))
    return state


WORK: dict[str, Callable[[State], object]] = {
    "group": lambda state: group_of(state, "v0"),
    "shutdown": lambda state: _groups_on(state, "a"),
    "targets": lambda state: suitable_targets(state, "no", NAMES, "a"),
    "listing": lambda state: kept_copies(state, "b", [LocalVolume(name=name) for name in NAMES]),
    "policies": lambda state: check_policies(state, [record(name + "-{{.Task.Slot}}") for name in NAMES], "no"),
    "warnings": lambda state: policy_warnings(state, [record(name + "-{{.Task.Slot}}") for name in NAMES]),
}


@pytest.mark.parametrize("work", WORK)
def test_few_passes(work: str) -> None:
    state = chains()
    with (
        patch.object(state, "find", wraps=state.find) as find,
        patch.object(state, "all", wraps=state.all) as read_all,
        patch("orch_manager.volumes.placement.pool_problem", return_value=""),
    ):
        WORK[work](state)
    assert find.call_args_list.count(call(Service, standalone=False)) < 10
    assert read_all.call_args_list.count(call(VolumeCopy)) < 10


def test_warnings_check_each_service_once() -> None:
    state = running(mounting_service("db", NAMES))
    with patch.object(task_states, "new_task", wraps=task_states.new_task) as new_task:
        policy_warnings(state, list(map(record, NAMES)))
    assert new_task.call_count == 1


def test_labels_count_the_copies_of_an_owner_once() -> None:
    transaction = Mock(wraps=State(), create=Mock())
    with patch("orch_manager.admission.volume_policies.require_room") as require_room:
        write_policy_labels(transaction, {name: {"orch.standby": "1m"} for name in NAMES}, Mock(new=lambda: "id"), "no")
    assert require_room.call_count == 1


def test_a_chain_is_one_group_from_each_of_its_volumes() -> None:
    state = chains()
    for chain in (NAMES[:20], NAMES[20:]):
        assert {group_of(state, name).volumes for name in chain} == {tuple(sorted(chain))}


def test_an_unfinished_release_keeps_to_the_constraints_of_a_service_that_has_not_started() -> None:
    releasing, waiting = mounting_service("releasing", ["v0"]), mounting_service("waiting", ["v1"])
    releasing.previous.spec.CopyFrom(releasing.spec)
    releasing.spec.task.placement.constraints.append("node.id==none")
    releasing.rollout.wait.reason = WAIT_REASON_DATA
    waiting.spec.task.placement.constraints.append("node.id==c")
    state = running(releasing)
    state.put(waiting)
    assert suitable_targets(state, "no", ["v0", "v1"], "a") == ["c"]
