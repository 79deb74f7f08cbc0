"""A route whose requests fail is a problem, with its cause. A whole manager, in virtual time."""

import asyncio
from pathlib import Path

import pytest

from orch_manager.notifications.decisions import Timers, decide
from orch_manager.objects.checks import has_same_settings
from orch_model.status.diagnosis import known_route_problems
from orch_model.status.problem import Severity
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import NotificationRecord, Task
from support.simulation.client_harness import client, virtual_clocks  # noqa: F401 - a fixture
from support.simulation.cluster import service
from support.simulation.idle_harness import PERIOD_S, ROUTE, Routed, simulate
from support.simulation.reports import problems, snapshot, story
from support.simulation.shop_harness import request, shop

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("the status is true")]

KEY = "service/shop_web/requests"


def visit(cluster: Routed, requests: int, errors: int = 0, node_id: str = "node1", **details: int) -> None:
    """Sets what a node reports in each period about requests that reach the current revision."""
    cluster.counts[node_id] = []
    if requests:
        cluster.count(node_id, requests=requests, errors=errors)
        details.setdefault("successes", requests - errors)
        cluster.count(node_id, spec_version=cluster.web.spec_version, requests=requests, errors=errors, **details)


async def stays_well(cluster: Routed, seconds: int) -> None:
    for _ in range(seconds):
        await asyncio.sleep(1)
        assert not cluster.web.failing_routes


@pytest.mark.parametrize(
    ("figures", "severity", "cause"),
    [
        ({"errors": 100}, Severity.CRITICAL, "status of 500"),
        ({"errors": 15}, Severity.WARNING, "status of 500"),
        ({"errors": 100, "connection_errors": 100}, Severity.CRITICAL, "port 80"),
        ({"successes": 0, "hung": 100}, Severity.CRITICAL, "does not answer"),
    ],
)
def test_an_outage_is_named_once(figures: dict[str, int], severity: Severity, cause: str, tmp_path: Path) -> None:
    """It has its final severity at once, costs two writes and two messages, and the doctor and the events agree."""

    async def scenario(cluster: Routed) -> None:
        visit(cluster, 10_000)
        await stays_well(cluster, 30)
        before = cluster.web
        visit(cluster, 100, node_id="node1", **figures)
        record, messages, versions = NotificationRecord(), [], set()
        timers: Timers = {}
        for second in range(220):
            await asyncio.sleep(1)
            found = problems(cluster)
            present = list(found.values())
            decision = decide(record, timers, present, second * 1000, all_problems=present)
            record, timers = NotificationRecord(open=decision.open), decision.timers
            messages += [second] if decision.announce or decision.clear else []
            versions.add(cluster.web.meta.version_index)
            if 40 <= second <= 120:
                assert (found[KEY].severity, cause in found[KEY].cause) == (severity, True)
            if second == 120:
                (diagnosis,) = known_route_problems(snapshot(cluster))
                assert ("127.0.0.1" in diagnosis.advice) == ("connection_errors" in figures)
                assert ("add `protocol: h2c`" in diagnosis.advice) == ("connection_errors" in figures)
                assert has_same_settings(before, cluster.web)
                visit(cluster, 100, 2)
            assert second < 141 or not found
        assert (len(messages), messages[0] <= 80, len(versions - {before.meta.version_index})) == (2, True, 2)
        failing, cleared = [line for line in await story(cluster) if "failing route" in line]
        assert (cause in failing, cleared) == (True, "shop_web no longer has a failing route: shop.test")

    simulate(scenario, tmp_path)


def test_bursts_stray_errors_and_slow_wakes_are_no_problem() -> None:
    """That holds whatever follows a burst: many requests, few or none."""

    async def scenario(cluster: Routed) -> None:
        await cluster.fall_asleep()
        cluster.count(in_flight=20)
        await stays_well(cluster, 50)
        for afterwards in ((100, 8), (1, 0), (0, 0)):
            visit(cluster, 100)
            await stays_well(cluster, 20)
            visit(cluster, 5000, 5000)
            await stays_well(cluster, 20)
            visit(cluster, *afterwards)
            await stays_well(cluster, 90)

    simulate(scenario)


def test_a_quiet_site_fails_until_it_answers() -> None:
    """Idleness, the proxy's own redirects and an election are not recovery."""

    async def scenario(cluster: Routed) -> None:
        for _ in range(5):
            assert not problems(cluster)
            visit(cluster, 1, 1)
            await asyncio.sleep(PERIOD_S)
            visit(cluster, 0)
            await asyncio.sleep(55)
        await cluster.stop()
        await cluster.start()
        cluster.count(requests=10)
        await asyncio.sleep(120)
        assert problems(cluster)[KEY].summary == "fails all requests to shop.test"
        visit(cluster, 1)
        await asyncio.sleep(25)
        assert not problems(cluster)

    simulate(scenario)


@pytest.mark.parametrize("repair", ["rollback", "port", "no route"])
def test_a_route_failure_ends_with_what_has_failed(repair: str) -> None:
    """No request has to show it."""

    async def scenario(cluster: Routed) -> None:
        program = 'task {container {env: "V=2"}}'
        await cluster.apply(shop(ROUTE + program))
        await asyncio.sleep(60)
        visit(cluster, 10, 10)
        await asyncio.sleep(40)
        assert "orch rollback shop_web" in problems(cluster)[KEY].advice
        if repair == "port":  # a change that is no repair leaves the advice
            await cluster.apply(shop(ROUTE.replace("80", '80 access_rules {allow_ips: "192.0.2.0/24"}') + program))
            assert "orch rollback shop_web" in problems(cluster)[KEY].advice
        visit(cluster, 0)
        if repair == "rollback":
            await request(cluster, rollback=True)
        else:
            await cluster.apply(shop(ROUTE.replace("80", "81") + program if repair == "port" else program))
        await cluster.converge()
        await asyncio.sleep(1)
        assert not problems(cluster)

    simulate(scenario)


@pytest.mark.parametrize("is_stopped", [False, True])
def test_requests_that_reach_no_task(*, is_stopped: bool) -> None:
    """The time for which they are queued counts. Without requests, a service may have no tasks."""

    async def scenario(cluster: Routed) -> None:
        stacks = client(cluster).stacks
        await (stacks.stop("shop") if is_stopped else cluster.scale("shop_web", 0))
        await stays_well(cluster, 60)
        cluster.count(in_flight=30)
        await stays_well(cluster, 30)
        cluster.counts["node1"][0].requests = cluster.counts["node1"][0].errors = 5
        await asyncio.sleep(11)
        problem = problems(cluster)[KEY]
        if is_stopped:
            assert (problem.severity, problem.caused_by) == (Severity.WARNING, "stack/shop/stopped")
        else:
            assert (problem.severity, "scaled to 0" in problem.cause) == (Severity.CRITICAL, True)
        visit(cluster, 0)
        await (stacks.start("shop") if is_stopped else cluster.scale("shop_web", 1))
        await asyncio.sleep(3)
        assert not problems(cluster)

    simulate(scenario)


def test_errors_through_one_node_name_it() -> None:
    """When they spread, the stored failure follows."""

    async def scenario(cluster: Routed) -> None:
        visit(cluster, 10, 10, connection_errors=10)
        visit(cluster, 20, node_id="node2")
        await asyncio.sleep(40)
        assert problems(cluster)[KEY].cause.startswith(f"only through {snapshot(cluster).node_name('node1')}:")
        visit(cluster, 20, 20, node_id="node2", connection_errors=20)
        await asyncio.sleep(40)
        assert problems(cluster)[KEY].cause.startswith("connections")

    simulate(scenario)


def test_a_new_task_in_the_stack_may_be_the_repair() -> None:
    """The failure stays if the errors continue. Otherwise a quiet site need not wait for visitors."""

    async def scenario(cluster: Routed) -> None:
        await cluster.apply(shop(ROUTE))
        visit(cluster, 10, 10)
        await asyncio.sleep(40)
        await cluster.scale("shop_web", 4)
        await asyncio.sleep(30)
        visit(cluster, 0)
        await asyncio.sleep(60)
        assert KEY in problems(cluster)
        await cluster.scale("shop_web", 5)
        await asyncio.sleep(10)
        assert not problems(cluster)

    simulate(scenario)


def test_a_new_task_of_an_unrelated_service_is_no_repair() -> None:
    """A worker that keeps restarting would hide the outage of a quiet site."""

    async def scenario(cluster: Routed) -> None:
        spec = shop(ROUTE + 'task {container {env: "DATABASE=db"}}')
        spec.services.extend([service("db", 1), service("worker", 1)])
        await cluster.apply(spec)
        await cluster.converge()
        visit(cluster, 10, 10)
        await asyncio.sleep(40)
        visit(cluster, 0)
        for name in ("shop_worker", "shop_db"):
            assert KEY in problems(cluster)
            await cluster.scale(name, 2)
            await asyncio.sleep(30)
        assert KEY not in problems(cluster)

    simulate(scenario)


def test_losing_the_node_that_had_the_requests_is_no_repair() -> None:
    """Its tasks are replaced and its errors stop, but the site is worse off than before."""

    async def scenario(cluster: Routed) -> None:
        await cluster.apply(shop(ROUTE))
        await cluster.converge()
        node_id = cluster.store.find(Task, service_id=cluster.web.id)[0].node_id
        visit(cluster, 10, 10, node_id)
        await asyncio.sleep(40)
        visit(cluster, 0, node_id=node_id)
        next(agent for agent in cluster.agents if agent.node_id == node_id).connected = False
        await asyncio.sleep(90)
        assert KEY in problems(cluster)
        visit(cluster, 10, node_id=next(agent.node_id for agent in cluster.agents if agent.connected))
        await asyncio.sleep(20)
        assert KEY not in problems(cluster)

    simulate(scenario)


def test_a_small_rise_can_make_it_critical() -> None:
    async def scenario(cluster: Routed) -> None:
        for errors, severity in ((45, Severity.WARNING), (60, Severity.CRITICAL)):
            visit(cluster, 100, errors)
            await asyncio.sleep(45)
            assert problems(cluster)[KEY].severity == severity

    simulate(scenario)


def find(cluster: Routed, *findings: types.TaskFinding.ValueType) -> None:
    for agent in cluster.agents:
        agent.findings = list(findings)


def test_tasks_are_examined_only_while_a_route_is_failing() -> None:
    """A finding is written once, survives an election, and goes when the tasks no longer show it."""

    async def scenario(cluster: Routed) -> None:
        find(cluster, types.TASK_FINDING_NO_DNS, types.TASK_FINDING_ACCEPTS_LOCALLY)
        visit(cluster, 10, 10)
        await stays_well(cluster, 25)
        assert not any(agent.examinations for agent in cluster.agents)
        await asyncio.sleep(30)
        assert "DNS does not respond" in problems(cluster)[KEY].cause
        version = cluster.web.meta.version_index
        await cluster.stop()
        await cluster.start()
        await asyncio.sleep(90)
        assert cluster.web.meta.version_index == version
        find(cluster)
        await asyncio.sleep(35)
        assert "DNS" not in problems(cluster)[KEY].cause
        visit(cluster, 10)
        await asyncio.sleep(30)
        before = [agent.examinations for agent in cluster.agents]
        await stays_well(cluster, 60)
        assert [agent.examinations for agent in cluster.agents] == before

    simulate(scenario)


@pytest.mark.parametrize("case", ["cut off", "broken responses", "some succeed", "also locally", "listens again"])
def test_the_network_is_blamed_only_if_nothing_else_fits(case: str) -> None:
    """In each case, the tasks accept connections from inside."""

    async def scenario(cluster: Routed) -> None:
        await cluster.apply(shop(ROUTE))
        requests, broken = (12 if case == "some succeed" else 10), (10 if case == "broken responses" else 0)
        for node_id in list(cluster.counts) if case == "also locally" else ["node1"]:
            visit(cluster, requests, 10, node_id, connection_errors=10, broken_responses=broken)
        if case == "listens again":
            find(cluster, types.TASK_FINDING_NOT_LISTENING)
            await asyncio.sleep(60)
            assert problems(cluster)[KEY].cause.startswith("nothing listens on port 80")
            visit(cluster, 0)
        find(cluster, types.TASK_FINDING_ACCEPTS_LOCALLY)
        await asyncio.sleep(70)
        assert ("network" in problems(cluster)[KEY].cause) == (case == "cut off")

    simulate(scenario)
