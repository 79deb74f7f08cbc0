"""Services of 0.1.0 get revisions, and its managers see none of them."""

from __future__ import annotations

import io
from typing import Any

import pytest
from orch_manager.store.old_services import OLD_FIELDS, from_old_form, to_old_form

from compatibility.old_states import OldState, mounts
from orch_manager.releases.revision_choice import Reach, is_lost, revision_for
from orch_manager.state.queries import redacted
from orch_manager.state.task_states import new_task
from orch_manager.store.schema import copy_of
from orch_manager.store.snapshot import read_snapshot, snapshot_writer
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.services.revisions import can_roll_back, has_fallback, is_waiting, without_candidate
from orch_proto.objects_pb2 import Service, StoreChange, Task

WAITING: dict[str, Any] = {"waits_for": "waits for migrate to complete", "waits_since_unix_ms": 5}
PASSWORD = b"hunter2"


def updated(container: dict[str, Any] | None = None, **fields: Any) -> Service:
    """Returns a service that 0.1.0 has updated from its first version."""

    def spec(image: str) -> Any:
        return {
            "annotations": {"name": "web"},
            "mode": {"replicated": {"replicas": 2}},
            "task": {"container": {"image": image, **(container or {})}},
            "depends_on": [{"service": "migrate"}],
        }

    return Service(
        id="web",
        meta={"version_index": 1},
        spec=spec("web:2"),
        spec_version=2,
        previous_spec=spec("web:1"),
        previous_spec_version=1,
        **fields,
    )


def state_with(old: Service, *versions: int) -> OldState:
    """Returns a state with a service, whose slots have tasks of these versions."""
    state, service = OldState(), from_old_form(old)
    state.put(service)
    for slot, version in enumerate(versions, 1):
        state.put(new_task(service if version == 2 else without_candidate(service), slot, task_id=f"t{slot}", now_ms=1))
    return state


def web(state: OldState) -> Service:
    return state.all(Service)[0]


def record_of(state: OldState, item: Service | Task) -> StoreChange:
    transaction = Transaction(PendingState(state), 1)
    transaction.stage(item)
    transaction.flush()
    return transaction.changes.changes[0]


def snapshot_of(state: OldState) -> bytes:
    stream = io.BytesIO()
    snapshot_writer(state, 1)(stream)
    return stream.getvalue()


@pytest.mark.parametrize("has_run", [False, True])
@pytest.mark.parametrize("never_ran", [False, True])
@pytest.mark.parametrize("wait", [{}, WAITING])
def test_the_translation_loses_nothing(*, has_run: bool, never_ran: bool, wait: dict[str, Any]) -> None:
    old = updated(has_run=has_run, previous_never_ran=never_ran, **wait)
    assert to_old_form(from_old_form(old)) == old


def test_records_have_only_old_fields() -> None:
    state = state_with(updated(**WAITING), 1, 1)
    edited = copy_of(web(state))
    edited.ClearField("wait")
    edited.stable_revision, edited.trial.task_id = edited.revision, "t1"
    change = record_of(state, edited)
    assert {field.name for field, _ in change.object.service.ListFields()} == {"id", "meta", "has_run"}
    assert {Service.DESCRIPTOR.fields_by_number[number].name for number in change.cleared_fields} == set(WAITING)


def test_tasks_keep_the_specs_that_an_old_manager_could_not_find() -> None:
    state = state_with(updated(), 1, 2)
    task = new_task(without_candidate(web(state)), 3, task_id="t3", now_ms=1)
    assert record_of(state, task).object.task.spec == task.spec
    assert snapshot_of(state).count(b"web:2") == 2


def test_a_password_is_only_where_both_versions_hide_it() -> None:
    """An old manager keeps the unknown fields of a snapshot, and sends them to every reader."""
    old = updated(mounts("share"))
    old.previous_spec.task.container.mounts[0].volume.driver.options["o"] = f"password={PASSWORD.decode()}"
    state = state_with(old)
    assert PASSWORD not in redacted(web(state)).SerializeToString()
    assert snapshot_of(state).count(PASSWORD) == 1
    assert web(state) in read_snapshot(io.BytesIO(snapshot_of(state)))[1]


def test_the_conversion_writes_no_spec() -> None:
    state = state_with(updated({"env": ["x" * 10_000]}, **WAITING), 1, 1)
    state.convert()
    assert sum(state.sizes) < 200
    assert has_fallback(web(state))
    assert is_waiting(web(state))
    assert web(state).previous.spec.task.container.image == "web:1"
    assert {field.name for field, _ in web(state).ListFields()}.isdisjoint(OLD_FIELDS)
    assert web(state) in read_snapshot(io.BytesIO(snapshot_of(state)))[1]


def test_a_candidate_keeps_the_volumes_that_it_has_taken_over() -> None:
    state = state_with(updated(mounts("data")), 1, 2)
    state.convert()
    assert web(state).previous.lost_slots == ["2"]


def test_every_converted_slot_is_found_to_be_lost() -> None:
    """The order of the tasks is not the order in which slots are looked up."""
    state = state_with(updated(mounts("data")), *[2] * 12)
    state.convert()
    assert [slot for slot in range(1, 13) if not is_lost(slot, web(state))] == []


def test_a_first_version_that_only_waited_does_not_start() -> None:
    """Both deploys of a stack have failed at its migration."""
    state, nowhere = state_with(updated(**WAITING)), Reach({}, None, is_in_first_batch=False)
    assert revision_for(1, web(state), nowhere) is None
    state.convert()
    assert revision_for(1, web(state), nowhere) is None
    assert not can_roll_back(web(state))
