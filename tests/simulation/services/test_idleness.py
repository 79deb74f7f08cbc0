"""Scale to zero and the leader's request figures: a complete manager in virtual time."""

import asyncio
from pathlib import Path
from unittest import mock

import pytest

import orch
from orch_docker.service_to_docker import service_status_document
from orch_manager.store.transaction import Transaction
from orch_model.events import describe_event
from orch_proto.control_pb2 import (
    EVENT_LEVEL_CHANGE,
    ApplyStackRequest,
    ExecRequest,
    TaskCounts,
)
from orch_proto.dispatcher_pb2 import RouteCounts, TrafficReport
from orch_proto.objects_pb2 import Cluster as ClusterObject
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import StackSource
from orch_proto.types_pb2 import CANARY_STAGE_WAITING
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL
from orch_rpc.errors import FailedPrecondition, NotFound
from support.simulation.client_harness import client, listed, virtual_clocks  # noqa: F401 -- an automatic fixture
from support.simulation.cluster import service
from support.simulation.idle_harness import ASLEEP_S, HOST, IDLE_S, PERIOD_S, ROUTE, Routed, simulate, sleepy
from support.simulation.reports import keys_during, read
from support.simulation.shop_harness import V2, request, shop

pytestmark = pytest.mark.slow


def test_a_service_sleeps_and_wakes(tmp_path: Path) -> None:
    """It keeps its replica count, is no problem, leaves no tasks behind, and starts without a delay."""

    async def scenario(cluster: Routed) -> None:
        for _ in range(2):
            await cluster.stay_awake(IDLE_S - 2)
            assert await keys_during(cluster, 15) == {frozenset()}
            assert (cluster.web.spec.mode.replicated.replicas, cluster.store.all(Task)) == (3, [])
            assert listed(cluster) == ("0/0 (idle)", 0)
            assert service_status_document(cluster.web, TaskCounts())["DesiredTasks"] == 0
            cluster.queue_request()
            await asyncio.sleep(0.1)
            assert [bool(task.node_id) for task in cluster.store.all(Task)] == [True] * 3
            await cluster.converge(within_s=1)
        events = [event for event in await read(cluster) if event.action in ("idle", "woken")]
        assert [describe_event(event) for event in events[:2]] == [
            "is idle: no requests for 30s",
            "was woken: a request arrived",
        ]
        assert all(event.level < EVENT_LEVEL_CHANGE for event in events)

    simulate(scenario, tmp_path)


@pytest.mark.parametrize("reason", ["requests", "in_flight", "silent node", "slow start", "crash loop", "update"])
def test_what_keeps_a_service_awake(reason: str) -> None:
    """Once the reason has gone, the service becomes idle."""

    async def scenario(cluster: Routed) -> None:
        if reason == "silent node":
            del cluster.counts["node1"]
        elif reason in ("slow start", "crash loop"):
            await cluster.fall_asleep()
            cluster.behaviour.step_s, cluster.behaviour.fail_starting = (30, 0) if reason == "slow start" else (0.05, 1)
            cluster.queue_request()
            await asyncio.sleep(1)
        elif reason == "update":
            await cluster.apply(sleepy(V2 + "update {delay_ms: 25000}"))
        else:
            cluster.count(**{reason: 1})
        await cluster.stay_awake(60)
        cluster.counts["node1"], cluster.behaviour.step_s, cluster.behaviour.fail_starting = [], 0.05, 0
        await asyncio.sleep(30)
        await cluster.fall_asleep()

    simulate(scenario)


def test_a_new_leader_waits_for_a_whole_period_and_can_wake() -> None:
    """It knows nothing about earlier requests."""

    async def scenario(cluster: Routed) -> None:
        await asyncio.sleep(IDLE_S - 5)
        for is_idle in (False, True):
            await cluster.stop()
            await cluster.start()
            if is_idle:
                await asyncio.sleep(5)
                assert cluster.is_idle
                cluster.queue_request()
                await cluster.converge(within_s=1)
            await cluster.stay_awake(IDLE_S - 2)
            await cluster.fall_asleep()

    simulate(scenario)


def test_a_node_that_is_down_does_not_keep_services_awake_for_ever() -> None:
    """Its last requests may not have been reported, so the period starts again."""

    async def scenario(cluster: Routed) -> None:
        await asyncio.sleep(IDLE_S - 5)
        cluster.agents[2].connected = False
        await cluster.stay_awake(IDLE_S - 2)
        await asyncio.sleep(ASLEEP_S)
        assert cluster.is_idle

    simulate(scenario)


def test_a_request_that_races_with_the_write_wakes_the_service() -> None:
    """The request arrives after the decision and before the commit, and is not repeated."""

    async def scenario(cluster: Routed) -> None:
        assert cluster.datastore is not None
        propose, raced = cluster.datastore.propose, []

        async def racing(*arguments: object, **options: object) -> object:
            if not raced:
                cluster.queue_request()
                raced.append(True)
            return await propose(*arguments, **options)  # type: ignore[arg-type]  # passed on unchanged

        await asyncio.sleep(10)
        old = set(cluster.running())
        cluster.datastore.propose = racing  # type: ignore[assignment,method-assign]  # the only hook between the two
        await asyncio.sleep(ASLEEP_S - 10)
        assert len(cluster.running()) == 3
        assert old.isdisjoint(cluster.running())

    simulate(scenario)


@pytest.mark.parametrize("change", ["deploy", "scale", "restart", "no idle_after"])
def test_a_change_wakes_the_service(change: str) -> None:
    """The wait for the change ends with running tasks."""

    async def scenario(cluster: Routed) -> None:
        await cluster.fall_asleep()
        api = client(cluster)
        if change in ("scale", "restart"):
            await (api.services.scale("shop_web", 3) if change == "scale" else api.services.restart("shop_web"))
        else:
            await cluster.apply(sleepy(V2) if change == "deploy" else shop(ROUTE))
        await api.services.wait_converged("shop_web")
        assert listed(cluster) == ("3/3", 3)
        await (cluster.stay_awake() if change == "no idle_after" else cluster.fall_asleep())

    simulate(scenario)


def test_a_broken_revision_of_an_idle_service_is_rolled_back() -> None:
    """It has no old tasks to compare with, but is verified all the same."""

    async def scenario(cluster: Routed) -> None:
        await cluster.fall_asleep()
        cluster.behaviour.broken_env = "BROKEN=1"
        await cluster.apply(
            sleepy("task {container {env: 'BROKEN=1'}} update {failure_action: FAILURE_ACTION_ROLLBACK}")
        )
        await asyncio.sleep(15)
        assert not cluster.web.spec.task.container.env
        assert listed(cluster) == ("3/3", 3)

    simulate(scenario)


def test_nothing_waits_for_an_idle_service() -> None:
    """Neither a deploy that leaves it unchanged, nor a service that depends on it."""

    async def scenario(cluster: Routed) -> None:
        await cluster.fall_asleep()
        api, spec = client(cluster), sleepy()
        spec.services.append(service("api", 1))
        spec.services[1].depends_on.add(service="shop_web", required=True)
        async with asyncio.timeout(5):
            loaded = orch.LoadedStack(spec, (), (), StackSource(), orch.NameSource.COMMAND_LINE)
            progress = await api.stacks.wait_converged(await api.stacks.deploy(loaded))
        assert {each.name: each.state for each in progress.services} == {"shop_web": "idle", "shop_api": "converged"}
        assert cluster.is_idle

    simulate(scenario)


def test_no_request_wakes_a_service_that_was_scaled_to_zero() -> None:
    """It is not called idle either."""

    async def scenario(cluster: Routed) -> None:
        await cluster.fall_asleep()
        await cluster.scale("shop_web", 0)
        cluster.queue_request()
        await cluster.stay_awake()
        assert listed(cluster) == ("0/0", 0)

    simulate(scenario)


def test_only_ingress_nodes_count() -> None:
    """Other nodes can neither keep a service awake, nor wake it, nor add to its figures."""

    async def scenario(cluster: Routed) -> None:
        def constrain(transaction: Transaction) -> None:
            edited = transaction.edit(ClusterObject, "cluster")
            edited.spec.ingress.constraints.append("node.id==node0")
            transaction.update(edited)

        await cluster.store.update(constrain, reason="test")
        del cluster.counts["node2"]
        cluster.count("node1", requests=5)
        await cluster.fall_asleep()
        cluster.queue_request("node1")
        await asyncio.sleep(1)
        assert cluster.is_idle
        assert (await cluster.traffic())[0].total.requests == 0

    simulate(scenario)


def test_the_figures_of_all_nodes_add_up_by_revision() -> None:
    """They cause no write, are hidden from other tenants, and go with their route."""

    async def scenario(cluster: Routed) -> None:
        await cluster.set_team(domains=[HOST])
        await asyncio.sleep(5)
        cluster.count("node0", requests=45, in_flight=2)
        cluster.count("node0", spec_version=1, requests=45, successes=45, in_flight=2)
        cluster.count("node1", requests=55, errors=5)
        cluster.count("node1", spec_version=1, requests=45, successes=45)
        cluster.count("node1", spec_version=2, requests=10, errors=5, successes=5)
        cluster.count("node2", requests=5, errors=5, in_flight=1)
        version = cluster.web.meta.version_index
        await asyncio.sleep(10 * PERIOD_S)
        (route,) = await cluster.traffic("shop")
        total, canary = route.total, route.revisions[2]
        assert (total.requests, total.errors, total.in_flight, round(total.requests_per_second)) == (1050, 100, 3, 21)
        assert (canary.requests, canary.errors, canary.errors_per_second) == (100, 50, pytest.approx(1))
        assert (sorted(route.revisions), cluster.web.meta.version_index) == ([1, 2], version)
        assert await cluster.traffic("blog") == []
        with pytest.raises(NotFound):
            await cluster.traffic("blog", "shop_web")
        cluster.counts = {node_id: [] for node_id in cluster.counts}
        await asyncio.sleep(35)
        (route,) = await cluster.traffic()
        assert (route.total.requests, route.total.requests_per_second, route.total.in_flight) == (1050, 0, 0)
        calling_as(LOCAL)
        await cluster.deploy(shop())
        await cluster.deploy(sleepy())
        assert (await cluster.traffic())[0].total.requests == 0

    simulate(scenario)


def test_the_figures_of_revisions_cover_the_same_period() -> None:
    """What the stable revision has answered before a new one's first request does not count."""

    async def scenario(cluster: Routed) -> None:
        async def report(*revisions: int) -> dict[int, int]:
            counts = [
                RouteCounts(service_id=cluster.web.id, host=HOST, spec_version=each, requests=10) for each in revisions
            ]
            cluster.manager.registry.traffic.record("node1", TrafficReport(counts=counts))
            (route,) = await cluster.traffic()
            return {0: route.total.requests} | {key: each.requests for key, each in route.revisions.items()}

        await report(0, 1)
        await cluster.apply(shop(ROUTE + 'task {container {env: "V=2"}}'))
        assert await report(0, 1) == {0: 20, 1: 10}
        assert await report(0, 1, 2) == {0: 30, 1: 10, 2: 10}
        assert await report(0, 1, 2) == {0: 40, 1: 20, 2: 20}

    simulate(scenario)


def test_invented_routes_and_revisions_take_no_memory() -> None:
    """An ingress node can lie about figures, but cannot make the leader keep more."""

    async def scenario(cluster: Routed) -> None:
        table, web = cluster.manager.registry.traffic, cluster.web.id
        for number in range(1, 500):
            counts = [
                RouteCounts(service_id=web, host=HOST, spec_version=number, requests=2**32 - 1),
                RouteCounts(service_id=web, host=f"{number}.test", requests=1),
                RouteCounts(service_id=str(number), host=HOST, requests=1),
            ]
            table.record("node1", TrafficReport(counts=counts))
            table.record_requests("node1", [str(number)])
        assert [len(route.revisions) for routes in table._totals.values() for route in routes.values()] == [4]
        assert (table.requested, table._last_request_s.keys()) == ({web}, {web})
        assert sum(len(report.counts) for _, report in table._reports["node1"]) < 40

    simulate(scenario)


def test_a_canary_of_an_idle_service_runs_beside_the_old_revision() -> None:
    """Waking must not give every replica the new revision. The service stays awake until the canary is promoted."""

    async def scenario(cluster: Routed) -> None:
        await cluster.fall_asleep()
        await cluster.apply(sleepy(V2 + "canary {replicas: 1 traffic: 0.1}"))
        await cluster.stay_awake()
        serving = [task for task in cluster.store.all(Task) if task.id in cluster.running()]
        assert sorted(task.spec_version for task in serving)[-2:] == [1, 2]

    simulate(scenario)


def test_a_deploy_warns_of_connections_that_cannot_wake_a_service() -> None:
    """These are published ports, and services that depend on it."""

    async def scenario(cluster: Routed) -> None:
        dependent = sleepy()
        dependent.services.append(service("api", 1))
        dependent.services[1].depends_on.add(service="shop_web")
        published = sleepy("endpoint {ports {target_port: 80}}")
        for spec, others in ((sleepy(), []), (dependent, ["shop_api"]), (published, ["its published ports"])):
            response = await cluster.manager.control.stacks.apply(ApplyStackRequest(spec=spec))
            assert [text.partition(", not ")[2] for text in response.warnings if "idle_after" in text] == others

    simulate(scenario)


def test_a_canary_of_an_idle_service() -> None:
    """Both revisions start and stay awake. After the promotion, the service sleeps again."""

    async def scenario(cluster: Routed) -> None:
        await cluster.fall_asleep()
        await cluster.apply(sleepy(f"{V2} canary {{replicas: 1}}"))
        await cluster.stay_awake()
        assert cluster.web.rollout.update.canary == CANARY_STAGE_WAITING
        assert len({task.spec_version for task in cluster.store.find(Task, service_id=cluster.web.id)}) == 2
        await request(cluster, promote=True)
        await asyncio.sleep(ASLEEP_S)
        await cluster.fall_asleep()

    simulate(scenario)


def test_exec_says_that_a_service_is_idle() -> None:
    """The usual advice, to look at its tasks, would show nothing."""

    async def scenario(cluster: Routed) -> None:
        await cluster.fall_asleep()
        context = mock.AsyncMock(**{"read.return_value": ExecRequest(start={"target": "shop_web"})})
        calling_as(LOCAL, "Control/Exec")
        with pytest.raises(FailedPrecondition, match="it is idle"):
            await anext(cluster.manager.control.Exec(None, context))

    simulate(scenario)
