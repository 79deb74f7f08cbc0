"""Requests fail a release, and a canary promotes itself. A whole manager, in virtual time."""

import asyncio
import re
from collections import Counter
from collections.abc import Awaitable, Callable
from unittest import mock

import pytest

import orch
from orch._convergence.wait import last_progress
from orch_cli.output.routes import canary_table
from orch_manager.releases.error_rate_analysis import ErrorRateAnalyzer
from orch_manager.state import task_states
from orch_model.services.canary import awaits_promotion
from orch_model.services.rollout_warnings import rollout_warnings
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto.dispatcher_pb2 import RouteCounts, TrafficReport
from orch_rpc.errors import FailedPrecondition
from support.simulation.client_harness import client, virtual_clocks  # noqa: F401 - a fixture
from support.simulation.idle_harness import HOST, PERIOD_S, ROUTE
from support.simulation.reports import problems
from support.simulation.shop_harness import ROLL_BACK, START_FIRST, Cluster, deployed, request, shop, web_tasks
from support.simulation.virtual_time import run

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("the stable revision keeps serving")]

CANARY = "canary {replicas: 1 promote_after_ms: 30000}"
CONTINUE = "update {failure_action: FAILURE_ACTION_CONTINUE}"
PAUSE = "update {failure_action: FAILURE_ACTION_PAUSE order: UPDATE_ORDER_STOP_FIRST}"
MONITOR = "update {monitor_ms: 20000}"
ONE_REPLICA = "mode {replicated {replicas: 1}} update {monitor_ms: 5000}"
OVERDUE_PERIODS = defaults.ANALYSIS_OVERDUE_MS // 1000 // PERIOD_S


class Site:
    """Reports requests to each serving task. The program "bad" fails them, and "hangs" never answers."""

    def __init__(self, cluster: Cluster, fields: str) -> None:
        self.cluster, self._fields = cluster, fields
        self.requests, self.failing = 10, {"bad"}
        #: Whether clients give up on a request after one period, and how many long polls each task has open.
        self.gives_up, self.long_polls = True, 0
        self._periods = Counter[str]()
        self.reporting = [agent.node_id for agent in cluster.agents]

    @property
    def serving(self) -> dict[str, int]:
        return Counter(task.spec.container.env[0][2:] for task in self._tasks())

    @property
    def phase(self) -> int:
        return self.cluster.store.all(objects.Stack)[0].current.phase

    def _tasks(self) -> list[objects.Task]:
        return [task for task in web_tasks(self.cluster) if task_states.is_serving(task)]

    async def release(self, program: str, wait_s: float = 25) -> None:
        await self.cluster.apply(shop(f'task {{container {{env: "V={program}"}}}} {self._fields}'))
        await asyncio.sleep(wait_s)

    async def report(self) -> None:
        while True:
            await asyncio.sleep(PERIOD_S)
            report = TrafficReport(period_ms=PERIOD_S * 1000)
            report.counts.extend(map(self._counts, self._tasks()))
            for node_id in self.reporting:
                self.cluster.manager.registry.traffic.record(node_id, report)

    def _counts(self, task: objects.Task) -> RouteCounts:
        program = task.spec.container.env[0][2:]
        counts = RouteCounts(service_id=task.service_id, host=HOST, spec_version=task.spec_version)
        counts.requests = self.requests
        self._periods[task.id] += 1
        age = self._periods[task.id]
        counts.waiting = self.long_polls
        counts.overdue = self.long_polls if age > OVERDUE_PERIODS else 0
        if program in self.failing:
            counts.errors = self.requests
        elif program != "hangs":
            counts.successes = self.requests
            counts.client_errors = self.requests if program == "404" else 0
        elif self.gives_up:
            counts.waiting += self.requests
            counts.abandoned = self.requests if age > 1 else 0
        else:
            counts.waiting += self.requests * age
            counts.overdue += self.requests * max(0, age - OVERDUE_PERIODS)
        return counts


def simulate(scenario: Callable[[Site], Awaitable[None]], fields: str, requests: int = 10) -> None:
    async def whole() -> None:
        async with deployed() as cluster:
            site = Site(cluster, fields)
            site.requests = requests
            reports = asyncio.create_task(site.report())
            try:
                await site.release("old", 25.1)
                await scenario(site)
            finally:
                reports.cancel()

    run(whole())


@pytest.mark.parametrize(
    "fields",
    [CANARY, "update {delay_ms: 20000}", MONITOR + "update {parallelism: 0}", "update {monitor_ms: 100}"],
    ids=["canary", "rolling", "monitored", "reported after the monitor period"],
)
def test_failing_requests_roll_a_release_back(fields: str) -> None:
    """The wait, the history and the status agree. The errors do not count against the next attempt."""

    async def scenario(site: Site) -> None:
        await site.release("bad", 6 if fields == CANARY else 0)
        if fields != CANARY:
            last = await last_progress(client(site.cluster).services.wait("shop_web"))
            assert last.outcome is not orch.Outcome.CONVERGED
            assert "requests" in last.services[0].reason
        await asyncio.sleep(10)
        assert (site.serving, site.phase) == ({"old": 3}, objects.ROLLOUT_PHASE_ROLLED_BACK)
        cause = problems(site.cluster)["service/shop_web/update"].cause
        assert re.search(r"the new revision failed \d+ of \d+ requests, and the stable revision 0 of \d+", cause)
        site.failing = set()
        await site.release("bad", 75)
        assert (site.serving, site.phase) == ({"bad": 3}, objects.ROLLOUT_PHASE_SUCCEEDED)

    simulate(scenario, ROUTE + ROLL_BACK + fields)


@pytest.mark.parametrize("action", [PAUSE, CONTINUE], ids=["pause", "continue"])
def test_a_failing_canary_is_promoted_only_by_force(action: str) -> None:
    """Time, scaling and a new leader do not make it well. Once it is forced, its errors do not stop it again."""

    async def scenario(site: Site) -> None:
        cluster = site.cluster
        await site.release("bad", 41)
        site.requests = 0
        await cluster.stop()
        await cluster.start()
        await cluster.scale("shop_web", 4)
        await asyncio.sleep(5)
        assert site.serving == {"old": 3, "bad": 1}
        assert "canary that fails requests" in problems(cluster)["service/shop_web/update"].summary
        with pytest.raises(FailedPrecondition, match=r"shop_web.* \d+ of \d+ requests"):
            await request(cluster, promote=True)
        site.requests = 10
        await client(cluster).services.promote("shop_web", force=True)
        await asyncio.sleep(50)
        assert (site.serving, site.phase) == ({"bad": 4}, objects.ROLLOUT_PHASE_SUCCEEDED)

    simulate(scenario, ROUTE + CANARY + MONITOR + action)


def test_a_resumed_update_is_evaluated_by_its_new_requests() -> None:
    """It pauses again while they fail."""

    async def scenario(site: Site) -> None:
        await site.release("bad", 10)
        await request(site.cluster, resume=True)
        assert site.phase == objects.ROLLOUT_PHASE_PAUSED
        site.failing = set()
        await request(site.cluster, resume=True, wait_s=50)
        assert (site.serving, problems(site.cluster)) == ({"bad": 3}, {})

    simulate(scenario, ROUTE + PAUSE + MONITOR)


def test_a_release_that_continues_has_still_failed() -> None:
    """The command that the status advises brings the stable revision back."""

    async def scenario(site: Site) -> None:
        await site.release("bad")
        assert (site.serving, site.phase) == ({"bad": 3}, objects.ROLLOUT_PHASE_FAILED)
        last = await last_progress(client(site.cluster).services.wait("shop_web"))
        assert last.services[0].state == "failed"
        assert problems(site.cluster)["service/shop_web/update"].command == "orch rollback shop_web"
        await site.release("bad", 10)
        assert site.phase == objects.ROLLOUT_PHASE_FAILED, "the same file again proves nothing"
        await site.cluster.roll_back()
        assert (site.serving, problems(site.cluster)) == ({"old": 3}, {})

    simulate(scenario, ROUTE + CONTINUE)


@pytest.mark.parametrize("case", ["shared fault", "silent node"])
def test_what_fails_no_release(case: str) -> None:
    """Errors after its end do not roll it back either."""

    async def scenario(site: Site) -> None:
        if case == "shared fault":
            site.failing = {"old", "new"}
        else:
            site.reporting.pop()
        await site.release("new", 55)
        assert site.phase == objects.ROLLOUT_PHASE_SUCCEEDED
        site.failing = {"new"}
        await asyncio.sleep(15)
        assert site.serving == {"new": 3}

    simulate(scenario, ROUTE + ROLL_BACK + MONITOR)


@pytest.mark.parametrize("case", ["clients give up", "clients wait", "long polls", "new leader"])
def test_a_release_that_hangs_is_rolled_back(case: str) -> None:
    """With one replica, the stable revision's task is gone by then, so its earlier requests are the baseline."""

    async def scenario(site: Site) -> None:
        site.gives_up = case != "clients wait"
        site.long_polls = 20 if case == "long polls" else 0
        await asyncio.sleep(10)
        await site.release("hangs", 7)
        assert site.serving == {"hangs": 1}
        if case == "new leader":
            await site.cluster.stop()
            await site.cluster.start()
        await asyncio.sleep(22)
        assert (site.serving, site.phase) == ({"old": 1}, objects.ROLLOUT_PHASE_ROLLED_BACK)
        assert "got no answer" in problems(site.cluster)["service/shop_web/update"].cause

    simulate(scenario, ROUTE + ROLL_BACK + ONE_REPLICA + "update {order: UPDATE_ORDER_STOP_FIRST}", requests=2)


@pytest.mark.parametrize("program", ["hangs", "bad"])
@pytest.mark.parametrize("replicas", [1, 3])
def test_the_stable_tasks_stay_until_the_first_new_task_has_answered(program: str, replicas: int) -> None:
    """A release that never answers well therefore replaces no task, and its rollback has nothing to start."""

    async def scenario(site: Site) -> None:
        stable = {task.id for task in web_tasks(site.cluster) if task_states.is_serving(task)}
        await site.release(program, 30)
        assert (site.serving, site.phase) == ({"old": replicas}, objects.ROLLOUT_PHASE_ROLLED_BACK)
        assert {task.id for task in web_tasks(site.cluster) if task_states.is_serving(task)} == stable

    size = f"mode {{replicated {{replicas: {replicas}}}}} update {{monitor_ms: 1000}}"
    simulate(scenario, ROUTE + ROLL_BACK + START_FIRST + size, requests=1)


@pytest.mark.parametrize("case", ["same leader", "new leader"])
def test_long_polls_neither_fail_nor_delay_a_release(case: str) -> None:
    """They are the only requests that the new revision gets."""

    async def scenario(site: Site) -> None:
        site.long_polls = 20
        await asyncio.sleep(10)
        site.requests = 0
        await site.release("new", 7)
        if case == "new leader":
            await site.cluster.stop()
            await site.cluster.start()
        await asyncio.sleep(5 + PERIOD_S if case == "new leader" else PERIOD_S)
        assert (site.serving, site.phase) == ({"new": 1}, objects.ROLLOUT_PHASE_SUCCEEDED)
        assert not site.cluster.web.rollout.evaluation.HasField("doubt")

    simulate(scenario, ROUTE + ROLL_BACK + ONE_REPLICA + START_FIRST)


@pytest.mark.parametrize("errors", [2, 3])
def test_a_quiet_site_fails_or_warns(errors: int) -> None:
    """Three errors without a good answer fail a release. With two, it is watched for longer, and the deploy warns."""

    async def scenario(site: Site) -> None:
        cluster = site.cluster
        site.requests, site.reporting = 0, site.reporting[:1]
        await site.release("bad", 1)
        site.requests = errors
        await asyncio.sleep(PERIOD_S)
        site.requests = 0
        await asyncio.sleep(25)
        if errors == 3:
            assert (site.serving, site.phase) == ({"old": 1}, objects.ROLLOUT_PHASE_ROLLED_BACK)
            return
        assert site.phase == objects.ROLLOUT_PHASE_IN_PROGRESS
        last = await last_progress(client(cluster).services.wait("shop_web"))
        assert last.outcome is orch.Outcome.CONVERGED
        (warning,) = last.warnings
        assert "shop_web may not work: the new revision failed 2 of 2 requests, and the stable revision 0 of" in warning
        assert not list(rollout_warnings(cluster.web, [], cluster.web.rollout.update.completed_at_unix_ms + 1))

    simulate(scenario, ROUTE + ROLL_BACK + ONE_REPLICA)


@pytest.mark.parametrize("program", ["404", "hangs"])
def test_a_canary_without_good_answers_is_not_promoted(program: str) -> None:
    """It has no errors, and nothing fails it, because the stable revision has had no requests."""

    async def scenario(site: Site) -> None:
        await site.release(program, 5)
        (canary,) = (task for task in web_tasks(site.cluster) if task.spec_version == site.cluster.web.spec_version)
        site.requests = 10
        with mock.patch.object(site, "_tasks", return_value=[canary]):
            await asyncio.sleep(60)
        assert awaits_promotion(site.cluster.web)
        traffic = site.cluster.manager.registry.traffic.routes([site.cluster.web])
        lines = await canary_table(mock.AsyncMock(**{"routes.traffic.return_value": traffic}), site.cluster.web)
        assert "has given 20 good answers (0 so far)" in lines[-1]

    simulate(scenario, ROUTE + CANARY, requests=0)


def test_without_requests_an_update_awaits_no_report() -> None:
    """It ends before the next heartbeat."""

    async def scenario(site: Site) -> None:
        await site.release("bad", PERIOD_S - 1)
        assert site.phase == objects.ROLLOUT_PHASE_SUCCEEDED

    simulate(scenario, ROUTE + "update {monitor_ms: 100 parallelism: 0}", requests=0)


@pytest.mark.parametrize("route", [ROUTE, ""], ids=["routed", "unrouted"])
def test_a_canary_promotes_itself_on_time(route: str) -> None:
    """A new leader does not start the period again."""

    async def scenario(site: Site) -> None:
        await site.release("new", 16)
        await site.cluster.stop()
        await site.cluster.start()
        await asyncio.sleep(10)
        assert awaits_promotion(site.cluster.web)
        await asyncio.sleep(15)
        assert site.serving == {"new": 3}

    simulate(scenario, route + CANARY)


def test_a_routed_canary_waits_for_requests_and_for_a_pause() -> None:
    """Nothing polls meanwhile. A manual pause is not a failure, so the promotion needs no force."""

    async def scenario(site: Site) -> None:
        await site.release("new", 10)
        with mock.patch.object(ErrorRateAnalyzer, "_evaluate") as evaluate:
            await asyncio.sleep(40)
        assert (awaits_promotion(site.cluster.web), evaluate.call_count) == (True, 0)
        site.requests = 10
        await request(site.cluster, pause=True)
        assert site.serving == {"old": 2, "new": 1}
        await request(site.cluster, promote=True)
        assert site.serving == {"new": 3}

    simulate(scenario, ROUTE + CANARY, requests=0)
