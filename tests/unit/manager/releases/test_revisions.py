"""Which revision of a service is the stable one, which slots run it, and what a rollback restores."""

from copy import deepcopy
from typing import Any

import pytest

from orch_manager.releases.completed_work import runs_once
from orch_manager.releases.local_images import local_images
from orch_manager.releases.revision_choice import Reach, revision_for
from orch_manager.releases.revisions import revise
from orch_manager.releases.rollback import note_restored_release, with_automatic_rollback
from orch_manager.releases.routes_and_ports import move_routes_and_ports
from orch_model.services.revisions import has_fallback, is_stable
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED, Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_proto.types_pb2 import RESTART_CONDITION_NONE, TASK_STATE_RUNNING
from support.manager.states import state_of


def updated(**previous: Any) -> Service:
    """Returns a service whose revision 2 is replacing the stable revision 1."""
    previous = {"number": 1, "spec_version": 1, **previous}
    return Service(id="web", revision=2, spec_version=2, stable_revision=1, previous=previous)


@pytest.mark.parametrize(
    ("previous", "spec_version"),
    [({}, 1), ({"lost_slots": ["2"]}, 1), ({"lost_slots": ["1"]}, 2), ({"stays_stopped": True}, 2)],
)
def test_the_stable_revision_never_returns_to_data_that_it_has_given_up(
    previous: dict[str, Any], spec_version: int
) -> None:
    """The new revision may have migrated that data. Other slots keep the stable revision during the first batch."""
    reach = Reach({1: [Task(spec_version=1, desired_state=TASK_STATE_RUNNING)]}, None, is_in_first_batch=True)
    revision = revision_for(1, updated(**previous), reach)
    assert revision is not None
    assert revision.spec_version == spec_version


@pytest.mark.parametrize(("network", "becomes_stable"), [("", True), ("service:web", False)])
def test_an_unproven_sidecar_does_not_become_stable_by_being_replaced(network: str, *, becomes_stable: bool) -> None:
    """It would then enter the stable pods. The first revision of a main service does become its fallback."""
    task = {"pod_revision": 2, "container": {"image": "app:1", "namespaces": {"network": network}}}
    service = Service(revision=1, spec={"task": task})
    spec = deepcopy(service.spec)
    spec.task.container.image = "app:2"
    assert has_fallback(revise(service, spec)) == becomes_stable


@pytest.mark.parametrize("has_succeeded", [False, True])
def test_a_stack_rollback_leaves_no_way_back_to_the_abandoned_revision(*, has_succeeded: bool) -> None:
    """The restored revision is stable at once if it has succeeded before."""
    service = updated()
    note_restored_release(service, has_succeeded=has_succeeded)
    assert (has_fallback(service), is_stable(service)) == (False, has_succeeded)


def test_an_automatic_rollback_leaves_out_the_ports_that_others_have_taken() -> None:
    """Two services must not publish one port. The message names the ports that are missing."""
    ports = [{"published_port": number, "target_port": 80} for number in (8001, 8002, 8003)]
    service = updated(spec={"endpoint": {"ports": ports}})
    other = Service(id="other", spec={"annotations": {"name": "other"}, "endpoint": {"ports": ports[:2]}})
    restored = with_automatic_rollback(state_of(service, other), service, "it crashed", 1)
    assert [port.published_port for port in restored.spec.endpoint.ports] == [8003]
    assert "8001/tcp, 8002/tcp" in restored.rollout.update.message


@pytest.mark.parametrize(
    "change",
    [
        {"container": {"image": "app:2"}},
        {"container": {"args": ["serve"]}},
        {"container": {"env": ["MODE=serve"]}},
        {"restart": {"condition": RESTART_CONDITION_NONE}},
    ],
)
def test_only_the_same_command_is_known_to_run_once(change: dict[str, Any]) -> None:
    """A rollback must skip a completed migration, but must start a server that had the same name."""
    migration = Service(revision=1, stable_revision=1, has_completed=True)
    migration.spec.task.container.image = "app:1"
    spec = deepcopy(migration.spec)
    assert runs_once(spec, migration)
    spec.MergeFrom(ServiceSpec(task=change))
    assert not runs_once(spec, migration)


@pytest.mark.parametrize(("stable_revision", "compared_with"), [(1, "old"), (None, "")])
def test_a_renamed_service_is_compared_with_the_stable_service_that_stops_for_it(
    stable_revision: int | None, compared_with: str
) -> None:
    """The new service has no stable revision of its own, so its error rate could otherwise never fail the release."""
    spec = {"endpoint": {"routes": [{"host": "shop.test", "port": 80}]}}
    old = Service(id="old", stack_id="shop", spec=spec, revision=1, stable_revision=stable_revision)
    new, removed = Service(id="new", stack_id="shop", spec=spec), deepcopy(old)
    removed.pending_delete = True
    move_routes_and_ports(state_of(old), "shop", [removed, new], 1)
    assert new.rollout.evaluation.old_service_id == compared_with


def test_a_service_that_hands_over_its_last_route_gets_time_to_finish_its_requests() -> None:
    """Its tasks stay reachable for a while, counted from the moment at which the other service has taken the route."""
    route = {"host": "shop.test", "port": 80}
    old = Service(id="old", stack_id="shop", routes_and_ports=[{"route": route, "is_moving": True}])
    new = Service(
        id="new", stack_id="shop", spec={"endpoint": {"routes": [route]}}, rollout={"phase": ROLLOUT_PHASE_SUCCEEDED}
    )
    (changed,) = move_routes_and_ports(state_of(old, new), "shop", [], 1234)
    assert (changed.id, list(changed.routes_and_ports), changed.unrouted_at_unix_ms) == ("old", [], 1234)


def test_the_built_images_of_a_service_and_of_its_rollback_are_needed() -> None:
    """No registry has them, so they are copied and backed up even if the service belongs to no stack."""
    old, new = (f"sha256:{digit * 64}" for digit in "12")
    service = updated()
    service.previous.spec.task.container.image_digest, service.spec.task.container.image_digest = old, new
    assert set(local_images(state_of(service))) == {new}
    service.previous.phase = ROLLOUT_PHASE_SUCCEEDED
    assert set(local_images(state_of(service))) == {old, new}
    service.pending_delete = True
    assert not local_images(state_of(service))
