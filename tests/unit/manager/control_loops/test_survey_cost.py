"""The check for data examines only the replicas that a write can affect."""

from unittest.mock import patch

import pytest

from orch_manager.releases.revisions import revise
from orch_manager.scheduling.data_safety import survey
from orch_manager.scheduling.data_safety.writes import data_warnings, wait_for_data
from orch_manager.state.objects import copy_spec
from orch_manager.state.volumes.copies import CURRENT
from orch_manager.state.volumes.copy_changes import new_copy
from orch_manager.store.tables import State
from orch_proto.objects_pb2 import Node, Service
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME


def cluster(source: str, nodes: int = 10) -> tuple[State, Service]:
    """Returns a service with five replicas on each node, which have their data there."""
    service = Service(id="db", revision=1, stable_revision=1)
    service.spec.annotations.name = "db"
    service.spec.mode.replicated.replicas = 5 * nodes
    service.spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=source, target="/data")
    state = State()
    state.put(service)
    for number in range(nodes):
        state.put(Node(id=f"node{number}"))
        by_volume: dict[str, list[int]] = {}
        for slot in range(5 * number + 1, 5 * number + 6):
            by_volume.setdefault(source.replace("{{.Task.Slot}}", str(slot)), []).append(slot)
        for volume, slots in by_volume.items():
            copy = new_copy(volume, f"node{number}")
            copy.state = CURRENT
            copy.replicas.add(service_name="db", slots=slots)
            state.put(copy)
    return state, service


@pytest.mark.parametrize("source", ["data", "data-{{.Task.Slot}}"])
@pytest.mark.parametrize(("excluded", "slots"), [("other", set()), ("node0", {1, 2, 3, 4, 5})])
def test_replicas_that_stay_with_their_data_are_not_examined(source: str, excluded: str, slots: set[int]) -> None:
    state, service = cluster(source)
    spec = copy_spec(service.spec)
    if source != "data":  # a further replica then gets no separate copy
        spec.mode.replicated.replicas += 1
    spec.task.placement.constraints.append(f"node.id!={excluded}")
    edited = revise(service, spec)
    with patch.object(survey, "Replica", wraps=survey.Replica) as examined:
        warnings = data_warnings(state, [edited])
        state.put(edited)
        wait = wait_for_data(state, edited)
    assert {call.args[0].slot for call in examined.call_args_list} == slots
    assert ("waits for its data" in str(warnings)) == (wait is not None) == (excluded == "node0")


def test_scaling_down_reads_no_node() -> None:
    state, service = cluster("data")
    spec = copy_spec(service.spec)
    spec.mode.replicated.replicas -= 1
    with patch.object(survey, "NodeSet", side_effect=AssertionError):
        assert not data_warnings(state, [revise(service, spec)])
