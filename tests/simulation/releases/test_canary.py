"""An update stops at its canaries, and the stable revision keeps the other slots. A whole manager, in virtual time."""

import asyncio
import random
from collections import Counter
from contextlib import suppress

import pytest

import orch
from orch._convergence.wait import last_progress
from orch_cli.output.plan import format_plan
from orch_cli.output.services import replicas_text
from orch_cli.output.tasks import task_rows
from orch_docker.service_to_docker import service_document
from orch_manager.state import task_states
from orch_model.services.canary import awaits_promotion, has_canary
from orch_model.services.rollouts import update_state
from orch_model.services.task_counts import count_tasks
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ApplyStackRequest, RemoveRequest
from orch_proto.objects_pb2 import Stack, Task
from orch_proto.specs_pb2 import StackSpec
from orch_rpc.errors import FailedPrecondition, InvalidArgument, OrchError
from support.followers import describe
from support.simulation.agents import SimulatedAgent
from support.simulation.client_harness import client, virtual_clocks  # noqa: F401 - a fixture
from support.simulation.cluster import service
from support.simulation.random_events import set_drained
from support.simulation.shop_harness import GLOBAL, NOWHERE, ROLL_BACK, START_FIRST, Cluster, deployed, request, shop
from support.simulation.virtual_time import run
from support.tiers import sampled_in_ci

pytestmark = pytest.mark.slow

ROUTE = 'endpoint {routes {host: "shop.test" port: 80}}'
VOLUME = 'task {container {mounts {type: MOUNT_TYPE_VOLUME source: "shop_data" target: "/data"}}}'


def release(number: int, replicas: int = 3, fields: str = "", canaries: int = 1) -> StackSpec:
    mode = "" if GLOBAL in fields else f"mode {{replicated {{replicas: {replicas}}}}}"
    return shop(f'task {{container {{env: "V={number}"}}}} canary {{replicas: {canaries}}} {mode} {fields}')


def live(cluster: Cluster) -> list[Task]:
    return [task for task in cluster.store.find(Task, service_id=cluster.web.id) if task_states.should_run(task)]


def number_of(task: Task) -> int:
    return int(task.spec.container.env[0][2:])


def serving(cluster: Cluster) -> dict[int, int]:
    """Returns the number of serving tasks of each revision."""
    return Counter(number_of(task) for task in live(cluster) if task_states.is_serving(task))


def host_of(cluster: Cluster, number: int) -> SimulatedAgent:
    node_id = next(task.node_id for task in live(cluster) if number_of(task) == number)
    return next(agent for agent in cluster.agents if agent.node_id == node_id)


def phase(cluster: Cluster) -> int:
    return cluster.store.all(Stack)[0].current.phase


@pytest.mark.parametrize("order", ["", START_FIRST])
@pytest.mark.parametrize(
    ("replicas", "canaries", "fields", "expected_tasks"),
    [(3, 1, "", {1: 2, 2: 1}), (1, 1, "", {1: 1, 2: 1}), (2, 5, "", {1: 2, 2: 2}), (3, 1, GLOBAL, {1: 2, 2: 1})],
)
def test_an_update_waits_for_promotion(
    replicas: int, canaries: int, fields: str, expected_tasks: dict[int, int], order: str
) -> None:
    """The first deploy does not stop. A later one does, across a new leader and the same deploy again."""

    async def scenario() -> None:
        first, second = (release(number, replicas, fields + order, canaries) for number in (1, 2))
        async with deployed(first) as cluster:
            assert serving(cluster) == {1: replicas}
            plan = await cluster.manager.control.stacks.plan(ApplyStackRequest(spec=second))
            assert plan.placements[0].placed == expected_tasks[2]
            assert "the update stops at its canary" in "\n".join(format_plan("shop", plan))
            await cluster.deploy(second)
            tasks = cluster.running()
            await cluster.stop()
            await cluster.start()
            await cluster.deploy(second)
            assert (serving(cluster), cluster.running()) == (expected_tasks, tasks)
            assert phase(cluster) == objects.ROLLOUT_PHASE_CANARY
            await request(cluster, promote=True)
            assert (serving(cluster), phase(cluster)) == ({2: replicas}, objects.ROLLOUT_PHASE_SUCCEEDED)
            assert len(tasks.keys() & cluster.running().keys()) == expected_tasks[2], "the canaries stay"
            with pytest.raises(FailedPrecondition, match="no canary"):
                await request(cluster, promote=True)
            await request(cluster, restart=True)
            assert update_state(cluster.web) == types.UPDATE_STATE_COMPLETED
            await cluster.roll_back()
            assert serving(cluster) == {1: replicas}, "neither a restart nor a rollback stops"

    run(scenario())


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("how", ["service", "stack", "deploy"])
def test_a_rollback_replaces_only_the_canary(how: str, replicas: int) -> None:
    """The stable revision stays the target, although a third revision and a restart have replaced the canary."""

    async def scenario() -> None:
        async with deployed(release(1, replicas), release(2, replicas)) as cluster:
            stable = {task.id for task in live(cluster) if number_of(task) == 1}
            await cluster.deploy(release(3, replicas))
            await request(cluster, restart=True)
            assert serving(cluster) == {1: len(stable), 3: 1}
            if how == "service":
                await cluster.roll_back()
            elif how == "stack":
                await client(cluster).stacks.rollback("shop")
                await asyncio.sleep(15)
            else:
                await cluster.deploy(release(1, replicas))
            assert serving(cluster) == {1: replicas}
            assert stable <= cluster.running().keys()
            await cluster.deploy(release(3, replicas))
            assert serving(cluster) == {1: len(stable), 3: 1}

    run(scenario())


def test_the_share_and_the_counts_change_without_a_restart() -> None:
    """Nodes have the share before the canary exists. Scaling adds and removes stable tasks."""

    def shared(number: int, traffic: float, canaries: int = 1) -> StackSpec:
        return release(number, 3, f"{ROUTE} canary {{traffic: {traffic}}}", canaries)

    async def scenario() -> None:
        async with deployed(shared(1, 0.1)) as cluster:
            assert not describe(cluster.store, cluster.web).HasField("canary")
            await cluster.apply(shared(2, 0.1))
            assert describe(cluster.store, cluster.web).canary.traffic == 0.1
            await asyncio.sleep(15)
            tasks, (canary,) = cluster.running(), [task.id for task in live(cluster) if number_of(task) == 2]
            await cluster.deploy(shared(2, 0.5))
            assert (describe(cluster.store, cluster.web).canary.traffic, cluster.running()) == (0.5, tasks)
            await cluster.deploy(shared(2, 0.5, canaries=2))
            assert serving(cluster) == {1: 1, 2: 2}
            await cluster.deploy(shared(2, 0.5))
            assert serving(cluster) == {1: 2, 2: 1}
            for replicas, stable in ((6, 5), (2, 1), (1, 1), (4, 3)):
                await cluster.scale("shop_web", replicas)
                for _ in range(300):
                    await asyncio.sleep(0.02)
                    assert serving(cluster)[1], "the canary never gets all requests"
                assert serving(cluster) == {1: stable, 2: 1}
                assert canary in cluster.running()
            await request(cluster, rollback=True, wait_s=0)
            share = describe(cluster.store, cluster.web)
            assert (share.HasField("canary"), share.canary.traffic) == (True, 0)
            await asyncio.sleep(15)
            assert not describe(cluster.store, cluster.web).HasField("canary")
            await cluster.deploy(shared(2, 0.5))
            await request(cluster, promote=True, wait_s=0)
            assert not describe(cluster.store, cluster.web).HasField("canary")

    run(scenario())


@pytest.mark.parametrize("replicas", [1, 3])
def test_lost_tasks_are_replaced_by_their_own_revision(replicas: int) -> None:
    """That holds for a crash, a failed node and a drain, long after the progress deadline."""

    async def scenario() -> None:
        async with deployed(release(1, replicas, ROLL_BACK), release(2, replicas, ROLL_BACK)) as cluster:
            expected_tasks = serving(cluster)
            host_of(cluster, 1).end_programs(task_states.FAILED)
            await asyncio.sleep(10)
            assert serving(cluster) == expected_tasks
            for number in (1, 2):
                (agent := host_of(cluster, number)).connected = False
                await asyncio.sleep(40)
                assert serving(cluster) == expected_tasks
                assert agent.node_id not in {task.node_id for task in live(cluster)}
                agent.connected = True
                await asyncio.sleep(10)
            nodes = client(cluster).nodes
            drain = await nodes.wait_drained((await nodes.drain(host_of(cluster, 1).node_id)).value)
            assert (drain.outcome, serving(cluster)) == (orch.Outcome.CONVERGED, expected_tasks)

    run(scenario())


@pytest.mark.parametrize(("replicas", "order"), [(3, ""), (1, START_FIRST)])
def test_a_paused_update_does_not_spread(replicas: int, order: str) -> None:
    """Without any canary, a lost node and scaling up bring more tasks of the stable revision."""

    async def scenario() -> None:
        first, second = release(1, replicas, order), release(2, replicas, order)
        second.services[0].ClearField("canary")
        async with deployed(first) as cluster:
            cluster.behaviour.broken_env = "V=2"
            await cluster.deploy(second)
            expected_tasks = serving(cluster)[1]
            host_of(cluster, 1).connected = False
            await asyncio.sleep(40)
            assert (update_state(cluster.web), serving(cluster)) == (
                types.UPDATE_STATE_PAUSED,
                {1: expected_tasks},
            )
            await cluster.scale("shop_web", replicas + 2)
            await asyncio.sleep(10)
            assert serving(cluster) == {1: expected_tasks + 2}

    run(scenario())


@pytest.mark.parametrize("replicas", [1, 3])
@pytest.mark.parametrize("failure", ["start", "crash", "deadline"])
def test_a_failing_canary_triggers_the_failure_action(failure: str, replicas: int) -> None:
    """A crash counts however late it comes, and the failure ratio is that of the canaries."""

    async def scenario() -> None:
        fields = ROLL_BACK + "update {max_failure_ratio: 0.5}"
        async with deployed(release(1, replicas, fields)) as cluster:
            cluster.behaviour.broken_env = "V=2" * (failure == "start")
            await cluster.deploy(release(2, replicas, fields + NOWHERE * (failure == "deadline")))
            if failure == "crash":
                await asyncio.sleep(60)
                host_of(cluster, 2).end_programs(task_states.FAILED)
                await asyncio.sleep(15)
            assert (serving(cluster), phase(cluster)) == ({1: replicas}, objects.ROLLOUT_PHASE_ROLLED_BACK)
            cluster.behaviour.broken_env = ""
            await cluster.deploy(release(2, replicas, fields))
            assert serving(cluster)[2] == 1, "the earlier failure does not count"

    run(scenario())


@pytest.mark.parametrize("replicas", [1, 3])
def test_what_users_see(replicas: int) -> None:
    """The wait ends at the canary, the lists mark it, and Docker's client is told that the update has paused."""

    async def scenario() -> None:
        async with deployed(release(1, replicas)) as cluster:
            await cluster.apply(release(2, replicas))
            last = await last_progress(client(cluster).services.wait("shop_web"))
            assert (last.outcome, last.awaiting_promotion) == (orch.Outcome.CONVERGED, ["shop_web"])
            assert serving(cluster) == {1: max(1, replicas - 1), 2: 1}
            assert (
                replicas_text(cluster.web, count_tasks(cluster.web, live(cluster), ()))
                == f"{max(2, replicas)}/{replicas} (1 canary)"
            )
            rows = task_rows(live(cluster), {}, services=[cluster.web])
            assert [row["DesiredState"] for row in rows].count("Running (canary)") == 1
            status = service_document(cluster.web, {})["UpdateStatus"]
            assert status["State"] == "paused"
            assert "orch rollout promote shop_web" in status["Message"]
            await client(cluster).services.promote("shop_web")
            last = await last_progress(client(cluster).services.wait("shop_web"))
            assert (last.outcome, last.awaiting_promotion) == (orch.Outcome.CONVERGED, [])
            assert serving(cluster) == {2: replicas}

    run(scenario())


def test_dependants_wait_for_the_promotion() -> None:
    """The deploy's wait still ends, and repeating the deploy does not promote them."""

    def with_dependant(number: int) -> StackSpec:
        spec, front = release(number), service("front", 1)
        front.task.container.env.append(f"V={number}")
        front.depends_on.add(service="shop_web", required=True)
        spec.services.extend([front, service("edge", 1)])
        spec.services[-1].task.container.env.append(f"V={number}")
        spec.services[-1].depends_on.add(service="shop_front", required=True)
        return spec

    async def scenario() -> None:
        async with deployed(with_dependant(1), with_dependant(2), with_dependant(2)) as cluster:
            last = await last_progress(client(cluster).services.wait("shop_web", "shop_front"))
            assert (last.outcome, last.awaiting_promotion) == (orch.Outcome.CONVERGED, ["shop_web"])
            for name in ("shop_front", "shop_edge"):
                alone = await last_progress(client(cluster).services.wait(name))
                assert (alone.outcome, "canary of shop_web" in alone.services[0].reason) == (last.outcome, True)
            await request(cluster, promote=True)
            await cluster.converge()
            assert phase(cluster) == objects.ROLLOUT_PHASE_SUCCEEDED

    run(scenario())


def test_each_revision_keeps_its_port() -> None:
    """A port that changes on its own applies to the present revision at once."""

    def ports(cluster: Cluster) -> tuple[int, dict[str, int]]:
        described = describe(cluster.store, cluster.web)
        earlier = {route: port for targets in described.targets.values() for route, port in targets.ports.items()}
        return described.routes[0].port, earlier

    async def scenario() -> None:
        async with deployed(release(1, 3, ROUTE.replace("80", "79")), release(1, 3, ROUTE)) as cluster:
            assert ports(cluster) == (80, {})
            for port in (81, 82):
                await cluster.deploy(release(2, 3, ROUTE.replace("80", str(port))))
                assert (serving(cluster), ports(cluster)) == ({1: 2, 2: 1}, (port, {"shop.test": 80}))
            await cluster.roll_back()
            assert (serving(cluster), ports(cluster)) == ({1: 3}, (80, {}))

    run(scenario())


def test_a_service_stays_reachable_for_a_while_after_its_last_route() -> None:
    """The requests in flight need its network on the ingress nodes."""

    async def scenario() -> None:
        async with deployed(release(1, 3, ROUTE)) as cluster:
            await cluster.apply(release(1))
            for expected in (True, False):
                await asyncio.sleep(20)
                assert any(on.carries_routes for on in describe(cluster.store, cluster.web).networks) == expected

    run(scenario())


@pytest.mark.parametrize("replicas", [1, 3])
def test_a_full_quota_leaves_room_for_a_canary(replicas: int) -> None:
    """An additional canary shares its replica's part."""

    async def scenario() -> None:
        async with deployed(release(1, replicas)) as cluster:
            await cluster.set_team(tasks=replicas, domains=[route.host for route in cluster.web.spec.endpoint.routes])
            await cluster.deploy(release(2, replicas))
            assert serving(cluster) == {1: max(1, replicas - 1), 2: 1}
            await request(cluster, promote=True)
            assert serving(cluster) == {2: replicas}

    run(scenario())


@pytest.mark.parametrize(("replicas", "mode"), [(1, ""), (3, ""), (3, GLOBAL)])
def test_a_canary_with_a_host_port(replicas: int, mode: str) -> None:
    """It gets a node of its own: a free one, or that of the task that it replaces."""
    fields = f"{mode} endpoint {{ports {{target_port: 80 published_port: 8080 mode: PUBLISH_MODE_HOST}}}}"

    async def scenario() -> None:
        async with deployed(release(1, replicas, fields), release(2, replicas, fields)) as cluster:
            assert serving(cluster) == {1: max(1, replicas - 1), 2: 1}
            assert len({task.node_id for task in live(cluster)}) == len(live(cluster))
            await request(cluster, promote=True)
            assert serving(cluster) == {2: replicas}

    run(scenario())


def test_a_crash_of_another_service_does_not_fail_a_waiting_release() -> None:
    """A canary may wait for days, and the services that had succeeded are no longer evaluated."""

    def with_neighbour(number: int) -> StackSpec:
        spec = release(number)
        spec.services.append(service("db", 1))
        spec.services[-1].task.restart.delay_ms = 5000
        return spec

    async def scenario() -> None:
        async with deployed(with_neighbour(1), with_neighbour(2)) as cluster:
            (task,) = cluster.store.find(Task, service_id=cluster.store.find(objects.Service, name="shop_db")[0].id)
            agent = next(agent for agent in cluster.agents if agent.node_id == task.node_id)
            agent._set_status(agent._local[task.id], types.TASK_STATE_FAILED)
            for _ in range(60):
                await asyncio.sleep(0.5)
                assert phase(cluster) == objects.ROLLOUT_PHASE_CANARY
            await request(cluster, promote=True)
            assert phase(cluster) == objects.ROLLOUT_PHASE_SUCCEEDED

    run(scenario())


def test_a_volume_gets_no_second_writer() -> None:
    """Canaries take over slots instead of doubling them, and a single replica is refused."""

    async def scenario() -> None:
        specs = [release(number, 2, VOLUME, canaries=2) for number in (1, 2)]
        for spec in specs:
            spec.volumes.add().annotations.name = "shop_data"
        async with deployed(*specs) as cluster:
            assert serving(cluster) == {1: 1, 2: 1}
            with pytest.raises(InvalidArgument, match="would write to volume shop_data"):
                await cluster.scale("shop_web", 1)

    run(scenario())


def test_removing_the_setting_promotes() -> None:
    """A file without `canary` asks for a plain update."""

    async def scenario() -> None:
        async with deployed(release(1), release(2)) as cluster:
            spec = release(2)
            spec.services[0].ClearField("canary")
            await cluster.deploy(spec)
            assert serving(cluster) == {2: 3}

    run(scenario())


async def _random_event(cluster: Cluster, rng: random.Random, fields: str) -> None:
    what = rng.choice(("deploy", "deploy", "deploy", "scale", "promote", "rollback", "restart", "node", "leader"))
    if what == "deploy":
        await cluster.apply(release(rng.randint(1, 4), rng.randint(1, 4), fields, rng.randint(1, 2)))
    elif what == "scale":
        await cluster.scale("shop_web", rng.randint(0, 5))
    elif what == "node":
        cluster.agents[1].connected = rng.random() < 0.5
        await set_drained(cluster, drained=rng.random() < 0.3)
    elif what == "leader":
        await cluster.stop()
        await cluster.start()
    else:
        await request(cluster, wait_s=0, **{what: True})


@pytest.mark.parametrize("seed", sampled_in_ci(range(15), 0, 1))
@pytest.mark.long
def test_random_histories_end_at_a_canary_or_converge(seed: int) -> None:
    """Whatever came before, the client's wait ends with the right number of tasks of each revision."""

    async def scenario() -> None:
        rng = random.Random(seed)
        fields = rng.choice(("", START_FIRST)) + rng.choice(("", "", "", GLOBAL))
        async with deployed(release(1, 3, fields)) as cluster:
            for _ in range(12):
                with suppress(OrchError):
                    await _random_event(cluster, rng, fields)
                await asyncio.sleep(rng.choice((0.01, 0.3, 2.0, 20.0)))
            cluster.agents[1].connected = True
            await set_drained(cluster, drained=False)
            await asyncio.sleep(30)
            if has_canary(web := cluster.web):
                assert awaits_promotion(web)
                replicas, wanted = web.global_nodes or web.spec.mode.replicated.replicas, web.spec.canary.replicas
                stable = replicas - wanted if wanted < replicas else replicas
                expected = Counter({web.spec_version: min(wanted, replicas), web.previous.spec_version: stable})
                assert Counter(task.spec_version for task in live(cluster)) == expected
                last = await last_progress(client(cluster).services.wait("shop_web"))
                assert last.awaiting_promotion == ["shop_web"]
                await request(cluster, **{rng.choice(("promote", "rollback")): True})
            await cluster.converge()

    run(scenario())


@pytest.mark.parametrize("is_paused", [False, True])
def test_what_the_stable_revision_uses_cannot_be_removed(*, is_paused: bool) -> None:
    """Its tasks need it, and so do their replacements."""

    async def scenario() -> None:
        first, second = release(1, 3, 'task {container {secrets {secret_name: "shop_key"}}}'), release(2)
        removal = RemoveRequest(kind=types.OBJECT_KIND_SECRET, reference="shop_key")
        for spec in (first, second):
            spec.secrets.add(data=b"key").annotations.name = "shop_key"
        async with deployed(first) as cluster:
            if is_paused:
                cluster.behaviour.broken_env = "V=2"
                second.services[0].ClearField("canary")
            await cluster.deploy(second)
            with pytest.raises(FailedPrecondition, match="used by service shop_web"):
                await cluster.manager.control.objects.remove(removal)
            cluster.behaviour.broken_env = ""
            await request(cluster, promote=not is_paused, resume=is_paused)
            await cluster.manager.control.objects.remove(removal)

    run(scenario())


@pytest.mark.parametrize("joins", [False, True])
def test_stable_tasks_are_replaced_on_their_own_networks(*, joins: bool) -> None:
    """One of the revisions has no networks, so only its tasks keep the ingress network."""

    async def scenario() -> None:
        specs = [release(number, 1, ROUTE) for number in (1, 2)]
        specs[not joins].services[0].task.ClearField("networks")
        async with deployed(*specs) as cluster:
            expected_tasks = serving(cluster)
            host_of(cluster, 1).end_programs(task_states.FAILED)
            await asyncio.sleep(20)
            assert serving(cluster) == expected_tasks
            ends = [e for on in describe(cluster.store, cluster.web).networks for e in on.endpoints if e.takes_requests]
            assert len(ends) == sum(expected_tasks.values())

    run(scenario())
