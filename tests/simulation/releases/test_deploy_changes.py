"""Plans, updates, rollbacks and pruning agree with each other, on a whole manager in virtual time."""

import asyncio
from collections import Counter

import pytest
from google.protobuf import text_format

from orch_manager.state import task_states
from orch_model.labels import is_obsolete
from orch_model.services.rollouts import update_state
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import CHANGE_KIND_REPLACE, ApplyStackRequest, PlacementPlan
from orch_proto.objects_pb2 import Config, Network, Secret, Task
from orch_rpc.errors import FailedPrecondition, OrchError
from support.simulation.cluster import MIB, service, stack
from support.simulation.shop_harness import (
    FIRST,
    GLOBAL,
    JOB,
    LABEL,
    LARGE,
    NOWHERE,
    ONE_PER_NODE,
    ROLL_BACK,
    START_FIRST,
    TWO,
    V2,
    deployed,
    shop,
    with_extras,
)
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow

SECOND = 'task {placement {constraints: "node.id==node1"}}'
GRACE = "task {disconnect_grace_ms: 9000}"


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (FIRST, SECOND, "replaced: 3 placed: 3"),
        ("", SECOND, "replaced: 2 placed: 2"),
        (FIRST, "", ""),
        (FIRST, ONE_PER_NODE, "replaced: 2 placed: 2"),
        ("", NOWHERE, "replaced: 3 unplaced: 3"),
        ("", NOWHERE + START_FIRST, "replaced: 3 unplaced: 3"),
        (NOWHERE, NOWHERE, "unplaced: 3"),
        (NOWHERE, "", "replaced: 3 placed: 3"),
        (ONE_PER_NODE, ONE_PER_NODE + V2, "replaced: 3 placed: 3"),
        (ONE_PER_NODE, ONE_PER_NODE + V2 + START_FIRST, "replaced: 3 placed: 3"),
        (ONE_PER_NODE, ONE_PER_NODE + V2 + START_FIRST + TWO, "stopped: 1 replaced: 2 placed: 2"),
        (LARGE, LARGE + V2 + START_FIRST, "replaced: 3 placed: 3"),
        (TWO, "", "placed: 1"),
        ("", GRACE, ""),
        ("", f"task {{resources {{limits {{memory_bytes: {64 * MIB}}}}}}}", ""),
        (GLOBAL + FIRST, GLOBAL + SECOND, "stopped: 1 placed: 1"),
        (JOB, JOB + SECOND, "stopped: 3 placed: 1"),
        (GLOBAL, GLOBAL + NOWHERE, "stopped: 3"),
    ],
)
def test_a_plan_predicts_the_deploy(before: str, after: str, expected: str) -> None:
    """New tasks run where the plan says, and wait for the reason that it gives."""

    async def scenario() -> None:
        async with deployed(shop(before)) as cluster:
            old = cluster.running()
            response = await cluster.manager.control.stacks.plan(ApplyStackRequest(spec=shop(after)))
            (plan,) = response.placements or [PlacementPlan()]
            await cluster.deploy(shop(after))
            if JOB in before:  # The new run waits for the tasks that are running.
                for agent in cluster.agents:
                    agent.end_programs(task_states.COMPLETE)
                await asyncio.sleep(15)
            assert dict(plan.by_node) == Counter(node for key, node in cluster.running().items() if key not in old)
            desired = filter(task_states.should_run, cluster.store.all(Task))
            reasons = {task.status.message for task in desired if task.status.state == task_states.PENDING}
            assert reasons == ({plan.explanation} if plan.unplaced else set())
            assert ("disk==ssd" in plan.explanation) == (NOWHERE in after)
            change = response.changes[-1]
            restarts = any(field.restarts_tasks for field in change.fields)
            assert (change.change == CHANGE_KIND_REPLACE) == restarts == bool(plan.replaced or plan.stopped)
            rest = PlacementPlan(service_name=plan.service_name, by_node=plan.by_node, explanation=plan.explanation)
            notes = {task.stop_first_reason for task in cluster.store.all(Task)} - {""}
            assert plan.stop_first_reason in (notes or {""})
            rest.stop_first_reason = plan.stop_first_reason
            rest.leaving.extend(plan.leaving)
            assert len(plan.leaving) >= plan.stopped
            assert plan == text_format.Merge(expected, rest)

    run(scenario())


@pytest.mark.parametrize("last", [SECOND, ""])
def test_a_rollback_undoes_the_last_deploy_only(last: str) -> None:
    """If only the placement changed, a rollback does not return to the revision before last."""

    async def scenario() -> None:
        async with deployed(shop(FIRST), shop(V2 + FIRST)) as cluster:
            spec = cluster.web.spec
            await cluster.deploy(shop(V2 + last))
            await cluster.roll_back()
            assert cluster.web.spec == spec
            assert update_state(cluster.web) == types.UPDATE_STATE_ROLLBACK_COMPLETED
            assert list(cluster.running().values()) == ["node0"] * 3

    run(scenario())


def test_a_placement_change_has_a_deadline_and_a_failure_action() -> None:
    """A placement that no node meets is rolled back, and only the first slot is touched."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            old = cluster.running()
            await cluster.deploy(shop(NOWHERE + ROLL_BACK))
            assert update_state(cluster.web) == types.UPDATE_STATE_ROLLBACK_COMPLETED
            assert (len(cluster.running()), len(old.keys() & cluster.running())) == (3, 2)

    run(scenario())


@pytest.mark.parametrize("meanwhile", [(), (8082,)])
def test_the_ports_of_the_stable_revision_stay_reserved(meanwhile: tuple[int, ...]) -> None:
    """Nobody can take them during a rollout, so an automatic rollback finds them all."""

    def ports(*numbers: int) -> str:
        return "".join(f"endpoint {{ports {{target_port: 80 published_port: {number}}}}}" for number in numbers)

    async def scenario() -> None:
        async with deployed(shop(ports(8080, 8081))) as cluster:
            await cluster.apply(shop(ports(*meanwhile) + NOWHERE + ROLL_BACK))
            await asyncio.sleep(1)
            blog = stack(text_format.Merge(ports(8080), service("app", 0, stack="blog")), name="blog")
            with pytest.raises(OrchError, match="8080"):
                await cluster.apply(blog)
            await asyncio.sleep(120)
            assert [port.published_port for port in cluster.web.endpoint.ports] == [8080, 8081]
            assert update_state(cluster.web) == types.UPDATE_STATE_ROLLBACK_COMPLETED
            assert len(cluster.running()) == 3

    run(scenario())


def test_tasks_that_stay_drop_their_old_constraints() -> None:
    """A constraint that the service no longer has cannot evict a task later."""

    async def scenario() -> None:
        async with deployed(shop(FIRST), shop()) as cluster:
            assert [list(task.spec.placement.constraints) for task in cluster.store.all(Task)] == [[]] * 3

    run(scenario())


def test_a_revision_number_is_never_given_to_another_template() -> None:
    """Tasks of an abandoned revision cannot pass for tasks of a later one."""

    async def scenario() -> None:
        async with deployed(shop(), shop(V2), shop(), shop(LABEL), shop(LARGE)) as cluster:
            assert cluster.web.spec_version == 3

    run(scenario())


def test_prune_removes_secrets_configs_and_networks() -> None:
    """Contents stay for as long as the history has them. Only the stack can roll back to a pruned network."""

    async def scenario() -> None:
        async with deployed(with_extras(), with_extras(b"two"), with_extras(b"two")) as cluster:
            assert cluster.counts() == [2, 2, 2]
            await cluster.deploy(shop())
            assert cluster.counts() == [1, 2, 2]
            assert all(map(is_obsolete, (*cluster.store.all(Secret), *cluster.store.all(Config))))  # type: ignore[arg-type]
            with pytest.raises(FailedPrecondition, match=r"(?s)removed: network.*orch rollback shop"):
                await cluster.roll_back()
            for number in range(10):
                await cluster.deploy(shop(f'task {{container {{env: "V={number}"}}}}'))
            assert cluster.counts() == [1, 0, 0]

    run(scenario())


def test_a_failed_deploy_with_prune_can_roll_back() -> None:
    """Pruned objects outlive the update, and the earlier file can be deployed again."""

    async def scenario() -> None:
        async with deployed(with_extras(), shop(NOWHERE + ROLL_BACK + "update {parallelism: 0}")) as cluster:
            assert (cluster.counts(), len(cluster.running())) == ([2, 1, 1], 3)
            await cluster.deploy(with_extras())
            assert not any(network.pending_delete for network in cluster.store.all(Network))
            assert not cluster.store.all(Secret)[0].spec.annotations.labels

    run(scenario())


def test_prune_keeps_what_another_stack_uses() -> None:
    """The deploy names the service that still needs the object."""

    async def scenario() -> None:
        other = stack(service("app", 1, stack="blog"), name="blog")
        other.external_secrets.append("key")
        other.services[0].task.container.secrets.add(secret_name="key")
        async with deployed(with_extras(), other) as cluster:
            response = await cluster.manager.control.stacks.apply(ApplyStackRequest(spec=shop(), prune=True))
            assert response.warnings == ["secret key is not removed: service blog_app uses it"]
            await asyncio.sleep(15)
            assert (cluster.counts()[0], is_obsolete(cluster.store.all(Secret)[0])) == (2, False)

    run(scenario())
