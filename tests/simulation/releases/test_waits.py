"""The client's waits end when their result is true. They run against a complete manager, in virtual time."""

import asyncio
import json

import pytest
from google.protobuf import text_format

import orch
from orch._convergence.wait import last_progress
from orch_cli.output.tasks import task_reason
from orch_docker.filters import Filters
from orch_gateway.docker.swarm import tasks as docker_tasks
from orch_gateway.mirror import MirroredState
from orch_manager.state import task_states
from orch_model.services.rollouts import has_paused_update, update_state
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import StackSource
from orch_proto.types_pb2 import FAILURE_ACTION_PAUSE, UPDATE_STATE_COMPLETED
from support.simulation.client_harness import (
    client,
    listed,
    virtual_clocks,  # noqa: F401 -- a fixture
)
from support.simulation.cluster import service, stack
from support.simulation.pod_harness import member
from support.simulation.shop_harness import (
    BROKEN,
    FIRST,
    GLOBAL,
    JOB,
    ONE_PER_NODE,
    START_FIRST,
    V2,
    Cluster,
    deployed,
    programs,
    shop,
)
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow

GRACE = "task {disconnect_grace_ms: 3600000}"
NEVER_RESTARTS = "task {restart {condition: RESTART_CONDITION_NONE}}"
ONE_JOB = "mode {replicated_job {total_completions: 1}}"
CONVERGED = orch.Outcome.CONVERGED


def counted_by_docker(cluster: Cluster) -> int:
    """Returns the number that the progress bar of `docker service scale` compares with the replicas."""
    state = MirroredState(services={cluster.web.id: cluster.web}, tasks={t.id: t for t in cluster.store.all(Task)})
    tasks = [json.loads(text) for _, text in docker_tasks._awaited(state, cluster.web, Filters({}, {}))]
    return sum(task["DesiredState"] == task["Status"]["State"] == "running" for task in tasks)


@pytest.mark.parametrize("how", ["scale", "fewer", "stop-first", "start-first", "restart", "prune", "rm", "stack rm"])
def test_a_wait_ends_when_the_old_programs_have_exited(how: str) -> None:
    """Whatever ends a program waits for it, however long it takes to stop."""

    async def scenario() -> None:
        fields = "task {container {stop_grace_ms: 60000}}"
        async with deployed(shop(fields)) as cluster:
            cluster.behaviour.stop_s = 20
            api, old = client(cluster), set(programs(cluster))
            specs = {
                "fewer": shop(fields + "mode {replicated {replicas: 1}}"),
                "stop-first": shop(fields + V2),
                "start-first": shop(fields + V2 + START_FIRST),
                "prune": stack(service("db", 1)),
            }
            if how in specs:
                loaded = orch.LoadedStack(specs[how], (), (), StackSource(), orch.NameSource.COMMAND_LINE)
                await api.stacks.wait_converged(await api.stacks.deploy(loaded, prune=True))
            elif how in ("rm", "stack rm"):
                await (api.services.remove("shop_web") if how == "rm" else api.stacks.remove("shop"))
            else:
                await (api.services.scale("shop_web", 0) if how == "scale" else api.services.restart("shop_web"))
                await api.services.wait_converged("shop_web")
            assert len(old.intersection(programs(cluster))) == (how == "fewer")

    run(scenario())


def test_lists_and_docker_see_programs_that_are_stopping() -> None:
    """A stopping task is counted, keeps docker waiting, and keeps its update from being complete."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            cluster.behaviour.stop_s = 20
            await cluster.scale("shop_web", 1)
            await asyncio.sleep(5)
            assert (listed(cluster), counted_by_docker(cluster)) == (("3/1 (2 stopping)", 3), 3)
            await asyncio.sleep(20)
            assert (listed(cluster), counted_by_docker(cluster)) == (("1/1", 1), 1)
            await cluster.deploy(shop("mode {replicated {replicas: 1}}" + V2 + START_FIRST))
            assert (counted_by_docker(cluster), cluster.web.rollout.update.completed_at_unix_ms) == (0, 0)
            await asyncio.sleep(10)
            assert (counted_by_docker(cluster), update_state(cluster.web)) == (1, UPDATE_STATE_COMPLETED)

    run(scenario())


def test_a_replica_that_has_completed_is_not_missing() -> None:
    """A one-shot service does not look broken once it has done its work."""

    async def scenario() -> None:
        async with deployed(shop(NEVER_RESTARTS)) as cluster:
            cluster.agents[0].end_programs(task_states.COMPLETE)
            await asyncio.sleep(5)
            assert listed(cluster) == ("2/2 (1 completed)", 2)

    run(scenario())


def test_a_failed_deploy_names_the_dependency_that_is_down() -> None:
    """A proxy that crashes without its API is not the place to look."""

    async def scenario() -> None:
        async with deployed(stack(service("api", 1))) as cluster:
            proxy = service("web", 1)
            proxy.depends_on.add(service="shop_api", required=True)
            api = client(cluster)
            loaded = orch.LoadedStack(
                stack(service("api", 1), proxy), (), (), StackSource(), orch.NameSource.COMMAND_LINE
            )
            waiting = asyncio.create_task(last_progress(api.stacks.wait(await api.stacks.deploy(loaded))))
            while not waiting.done():
                await asyncio.sleep(0.05)
                if cluster.store.find(Task, service_id=cluster.web.id):
                    for agent in cluster.agents:
                        agent.end_programs(task_states.FAILED)
            assert "because its dependency shop_api" in waiting.result().reasons

    run(scenario())


def test_old_tasks_that_serve_are_counted() -> None:
    """While the new revision cannot start, the old tasks are running, but not up to date."""

    async def scenario() -> None:
        async with deployed(
            shop(), shop(V2 + START_FIRST + "task {placement {constraints: 'node.id==none'}}")
        ) as cluster:
            assert listed(cluster) == ("3/3 (0 up to date)", 3)
            (web,) = (await last_progress(client(cluster).stacks.wait("shop"))).services
            assert (web.running, web.up_to_date) == (3, 0)

    run(scenario())


def test_tasks_on_a_node_that_is_down_do_not_count() -> None:
    """A task in its disconnect grace period is not running, and ends a wait with the name of its node."""

    async def scenario() -> None:
        async with deployed(shop(GRACE)) as cluster:
            cluster.agents[1].connected = False
            await asyncio.sleep(60)
            assert listed(cluster) == ("2/3 (1 unreachable)", 2)
            last = await last_progress(client(cluster).stacks.wait("shop"))
            assert (last.outcome, last.services[0].running) == (orch.Outcome.UNREACHABLE, 2)
            assert "node node1 is down" in last.reasons

    run(scenario())


@pytest.mark.parametrize("how", ["scale", "rm", "drain"])
@pytest.mark.parametrize(
    ("fields", "down_s", "outcome"),
    [("", 0, orch.Outcome.UNREACHABLE), (GRACE, 60, orch.Outcome.UNREACHABLE), ("", 60, CONVERGED)],
    ids=["goes down", "in its grace period", "given up before"],
)
def test_a_stop_that_cannot_be_confirmed_is_reported(how: str, fields: str, down_s: int, outcome: orch.Outcome) -> None:
    """The result names the node. It is a failure unless the cluster had already given the task up."""

    async def scenario() -> None:
        async with deployed(shop(fields)) as cluster:
            api = client(cluster)
            cluster.agents[1].connected = False
            await asyncio.sleep(down_s or 1)
            if how == "scale":
                updates = api.services.wait((await api.services.scale("shop_web", 0)).value)
            elif how == "rm":
                updates = api.services.follow_removal(await api.services.remove("shop_web", wait=False))
            else:
                updates = api.nodes.follow_drain((await api.nodes.drain("node1")).value)
            last = await last_progress(updates)
            assert (last.outcome, list(last.unconfirmed)) == (outcome, ["node1"])

    run(scenario())


@pytest.mark.parametrize(("fields", "left"), [("", 3), (NEVER_RESTARTS, 3), (GLOBAL, 2), (JOB, 2), (ONE_JOB, 1)])
def test_a_drain_ends_when_the_tasks_run_elsewhere(fields: str, left: int) -> None:
    """Global tasks only stop, and a job need not complete. Draining again has nothing to wait for."""

    async def scenario() -> None:
        spec = shop(JOB if fields == ONE_JOB else fields)
        text_format.Merge(fields, spec.services[0])
        async with deployed(spec) as cluster:
            cluster.behaviour.stop_s, cluster.behaviour.step_s = 20, 1
            api, agent = client(cluster), next(agent for agent in cluster.agents if agent.running())
            await api.nodes.wait_drained((await api.nodes.drain(agent.node_id)).value)
            assert (agent.running(), len(cluster.running())) == ([], left)
            assert not (await api.nodes.wait_drained(agent.node_id)).services

    run(scenario())


@pytest.mark.parametrize("fields", [FIRST, ONE_PER_NODE])
def test_a_drain_without_room_says_so(fields: str) -> None:
    """The wait ends when the programs have exited, and gives the same answer when it is repeated."""

    async def scenario() -> None:
        async with deployed(shop(fields)) as cluster:
            cluster.behaviour.stop_s = 20
            api = client(cluster)
            await api.nodes.drain("node0")
            for _ in range(2):
                with pytest.raises(orch.NotConvergedError, match=r"cannot be placed.*no suitable node"):
                    await api.nodes.wait_drained("node0")
                assert not cluster.agents[0].running()

    run(scenario())


def test_a_service_that_is_removed_meanwhile_ends_the_wait() -> None:
    """The wait does not run into its time limit."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            api = client(cluster)
            removed = await api.services.remove("shop_web")
            last = await last_progress(api.services.wait(removed))
            assert (last.outcome, last.reasons) == (orch.Outcome.FAILED, "shop_web: it has been removed")

    run(scenario())


def test_a_wait_reports_a_fallback_to_stop_first_once() -> None:
    """The deploy that falls back says why, and so does `orch ps`. The next deploy has nothing to report."""

    async def scenario() -> None:
        async with deployed(shop(ONE_PER_NODE)) as cluster:
            api = client(cluster)
            loaded = orch.LoadedStack(
                shop(ONE_PER_NODE + START_FIRST + V2), (), (), StackSource(), orch.NameSource.COMMAND_LINE
            )
            progress = await api.stacks.wait_converged(await api.stacks.deploy(loaded))
            [warning] = progress.warnings
            assert warning.startswith("shop_web had no room for start-first")
            assert "max replicas per node reached" in warning
            assert sum("stop-first used: max replicas" in task_reason(task) for task in cluster.store.all(Task)) == 3
            assert not (await api.stacks.wait_converged(await api.stacks.deploy(loaded))).warnings

    run(scenario())


@pytest.mark.parametrize("is_update", [False, True])
@pytest.mark.parametrize(("broken", "other"), [("vpn", "app"), ("app", "vpn")])
def test_a_broken_member_of_a_pod_ends_the_wait(broken: str, other: str, *, is_update: bool) -> None:
    """The other member cannot start either, but the deploy does not wait for it until its time limit."""

    async def scenario() -> None:
        specs = {"vpn": member("vpn"), "app": member("app", "vpn")}
        async with deployed(*[stack(*specs.values())] * is_update) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            specs[broken].task.container.env.append("BROKEN=1")
            specs["vpn"].update.failure_action, specs["vpn"].update.max_failure_ratio = FAILURE_ACTION_PAUSE, 0
            api = client(cluster)
            loaded = orch.LoadedStack(stack(*specs.values()), (), (), StackSource(), orch.NameSource.COMMAND_LINE)
            last = await last_progress(api.stacks.wait(await api.stacks.deploy(loaded), timeout_s=40))
            assert last.outcome is (orch.Outcome.ROLLED_BACK if is_update else orch.Outcome.FAILED)
            reason = "update paused" if is_update else f"waits for shop_{broken}, which is in its pod"
            assert f"shop_{other}: {reason}" in last.reasons
            assert f"{broken}.1 failed" in last.reasons or not is_update

    run(scenario())


@pytest.mark.parametrize(
    ("order", "replicas", "running", "outcome"),
    [
        (START_FIRST, 5, 5, CONVERGED),
        (START_FIRST, 1, 1, CONVERGED),
        (START_FIRST, 0, 0, CONVERGED),
        ("", 5, 4, orch.Outcome.FAILED),
    ],
)
def test_scaling_does_not_wait_for_a_paused_update(
    order: str, replicas: int, running: int, outcome: orch.Outcome
) -> None:
    """A task of either revision counts as a replica. The broken revision matters only if it has cost a replica."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            broken = shop(BROKEN + order)
            broken.services[0].update.failure_action = FAILURE_ACTION_PAUSE
            await cluster.deploy(broken)
            assert has_paused_update(cluster.web)
            services = client(cluster).services
            scaled = await services.scale("shop_web", replicas)
            last = await last_progress(services.wait(scaled.value, timeout_s=40, scaling=True))
            assert (last.outcome, last.services[0].running) == (outcome, running)

    run(scenario())


def test_a_wait_for_a_service_includes_its_pod() -> None:
    """Scaling a service whose sidecar cannot start fails with the sidecar's reason. Other services are left out."""

    async def scenario() -> None:
        app = member("app", "vpn", replicas=1)
        app.task.container.env.append("BROKEN=1")
        async with deployed(stack(member("vpn", replicas=1), app, member("db", replicas=1))) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            services = client(cluster).services
            last = await last_progress(services.wait((await services.scale("shop_vpn", 2)).value, timeout_s=40))
            assert last.outcome is orch.Outcome.FAILED
            assert [each.name for each in last.services] == ["shop_app", "shop_vpn"]
            assert "shop_vpn: waits for shop_app, which is in its pod" in last.reasons

    run(scenario())


@pytest.mark.parametrize("action", ["start", "stop"])
def test_a_wait_for_a_container_ends_if_its_node_is_down(action: str) -> None:
    """The caller learns that the node is down, instead of waiting until it returns."""

    async def scenario() -> None:
        async with deployed() as cluster:
            spec = orch.container_spec("web:1", name="lone")
            spec.task.ClearField("networks")
            async with client(cluster).containers.create(spec) as container:
                if action == "stop":
                    await container.start()
                next(agent for agent in cluster.agents if agent.node_id == container.task.node_id).connected = False
                with pytest.raises(orch.Unavailable, match="is down"):
                    async with asyncio.timeout(300):
                        await getattr(container, action)()

    run(scenario())
