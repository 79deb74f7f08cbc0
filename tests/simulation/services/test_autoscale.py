"""Autoscaling: a complete manager in virtual time, whose nodes report a load that the test sets."""

import asyncio
import math
import random
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import groupby
from pathlib import Path

import pytest

from orch_consensus.errors import ProposalError
from orch_manager.stacks.rollback import diff
from orch_manager.store.errors import StoreError
from orch_manager.store.transaction import Transaction
from orch_model.labels import NAMESPACE_LABEL
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ApplyStackRequest, DiffStackRequest, ListTrafficRequest, Spec, UpdateRequest
from orch_proto.dispatcher_pb2 import CpuReport, Heartbeat, RouteCounts, TrafficReport
from orch_proto.objects_pb2 import Stack, Task
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL, Caller, CallerKind, UserRole
from orch_rpc.errors import InvalidArgument, OrchError, PolicyRefusal
from support.simulation.idle_harness import HOST, PERIOD_S, ROUTE
from support.simulation.pod_harness import member
from support.simulation.random_events import set_drained
from support.simulation.reports import problems, story
from support.simulation.shop_harness import ONE_PER_NODE, V2, Cluster, roll_back, shop
from support.simulation.virtual_time import run
from support.tiers import sampled_in_ci

pytestmark = pytest.mark.slow

DELAY_S = 60
#: The longest time from a lower load until the count has followed.
SHRUNK_S = DELAY_S + 75
CPU, REQUESTS = "cpu_share: 0.5", "requests_per_second: 50"


def scaled(target: str = CPU, fields: str = "", *, least: int = 1, most: int = 5, replicas: int = 1) -> StackSpec:
    config = f"min_replicas: {least} max_replicas: {most} scale_down_delay_ms: {DELAY_S * 1000} {target}"
    return shop(f"{ROUTE} mode {{replicated {{replicas: {replicas}}}}} autoscale {{{config}}} {fields}")


class Loaded(Cluster):
    """Three nodes that share the requests, and whose tasks share the work."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.behaviour.poll_s = 2.0
        #: The replicas that would be exactly at their target.
        self.load = 0.0
        #: The share by which each report differs from that.
        self.noise = 0.0
        self.silent: set[str] = set()
        #: The cores that a node claims for every task of the cluster.
        self.lies: dict[str, float] = {}
        #: For how long a new task uses a whole core, whatever the load.
        self.start_up_s = 0

    @property
    def count(self) -> int:
        return self.web.spec.mode.replicated.replicas

    @property
    def warm_up_s(self) -> float:
        """How much longer each doubling takes, because new replicas do not count at once."""
        return defaults.AUTOSCALE_WARM_UP_MS / 1000 if self.web.spec.autoscale.cpu_share else 0

    async def report(self) -> None:
        while True:
            await asyncio.sleep(PERIOD_S)
            traffic, running = self.manager.registry.traffic, self.running()
            nodes = sorted(self.manager.registry.sessions)
            for node_id in (node_id for node_id in nodes if node_id not in self.silent):
                load = self.load * (1 + self.rng.uniform(-self.noise, self.noise))
                cores = {key: min(1, load / 2 / len(running)) for key in traffic.cpu.wanted(node_id)}
                since_ms = (asyncio.get_running_loop().time() - self.start_up_s) * 1000
                cores |= {task.id: 1 for task in self.store.all(Task) if task.running_since_unix_ms > since_ms}
                cores = dict.fromkeys(running, self.lies[node_id]) if node_id in self.lies else cores
                count = RouteCounts(service_id=self.web.id, host=HOST, requests=int(load * 50 * PERIOD_S / len(nodes)))
                report = TrafficReport(period_ms=PERIOD_S * 1000, counts=[count] if count.requests else [])
                traffic.record_heartbeat(node_id, Heartbeat(traffic=report, cpu=CpuReport(cores=cores)))

    async def counts_during(self, seconds: float, load: float | None = None) -> list[int]:
        """Returns the first count and each change."""
        self.load, seen = self.load if load is None else load, [self.count]
        for _ in range(int(seconds)):
            await asyncio.sleep(1)
            seen.append(self.count)
        return [count for count, _ in groupby(seen)]

    async def grow(self, load: float = 3.9) -> None:
        assert (await self.counts_during(80 + 2 * self.warm_up_s, load))[-1] == math.ceil(load)

    async def reasons(self, team: str = "") -> list[str]:
        async def call() -> list[str]:
            calling_as(Caller(CallerKind.USER, "bob", user_role=UserRole.READ, team=team))
            return list((await self.manager.control.ListTraffic(ListTrafficRequest(), None)).autoscaling.values())

        return await asyncio.create_task(call())


def simulate(
    scenario: Callable[[Loaded], Awaitable[None]], spec: StackSpec, *, seed: int = 1, state_dir: Path | None = None
) -> None:
    async def whole() -> None:
        cluster = Loaded(seed)
        cluster.state_dir = state_dir or cluster.state_dir
        await cluster.start()
        await asyncio.sleep(2)
        await cluster.apply(spec)
        reports = asyncio.create_task(cluster.report())
        try:
            await cluster.converge()
            await scenario(cluster)
            assert not cluster.invariants.broken
        finally:
            reports.cancel()
            await cluster.finish()

    run(whole())


@pytest.mark.parametrize("target", [CPU, REQUESTS])
def test_the_count_follows_the_load(target: str, tmp_path: Path) -> None:
    """It neither overshoots nor oscillates, a steady load writes nothing, and each change says why."""

    async def scenario(cluster: Loaded) -> None:
        cluster.noise = 0.08
        await asyncio.sleep(5)
        stack, spec_version = cluster.store.all(Stack)[0], cluster.web.spec_version
        rising = await cluster.counts_during(90 + 2 * cluster.warm_up_s, 3.7)
        assert (rising == sorted(rising), rising[-1]) == (True, 4)
        index = cluster.store.index
        assert await cluster.counts_during(2 * DELAY_S) == [4]
        assert cluster.store.index == index
        assert await cluster.counts_during(DELAY_S - 5, 0.5) == [4]
        assert "fewer replicas would do, and the scale-down delay ends in" in (await cluster.reasons())[0]
        assert not await cluster.reasons("other")
        falling = await cluster.counts_during(45)
        assert (falling == sorted(falling, reverse=True), falling[-1]) == (True, 1)
        assert (cluster.store.all(Stack), cluster.web.spec_version) == ([stack], spec_version)
        assert not cluster.web.HasField("previous")
        lines = [line for line in await story(cluster) if "scaled" in line or "updated" in line]
        assert len(lines) == len(rising) + len(falling) - 2
        assert lines[0].startswith("shop_web autoscaled: from 1 to 2: each replica ")
        assert lines[-1].endswith("fewer were enough for 1m")

    simulate(scenario, scaled(target), state_dir=tmp_path)


@pytest.mark.parametrize(
    ("start_up_s", "fields"), [(25, ""), (80, "task {container {healthcheck {start_period_ms: 90000}}}")]
)
def test_a_costly_start_is_no_load(start_up_s: int, fields: str) -> None:
    """Otherwise each new replica would call for the next, after a deploy as well as after real growth."""

    async def scenario(cluster: Loaded) -> None:
        cluster.start_up_s = start_up_s
        assert await cluster.counts_during(120, 0.2) == [1]
        assert await cluster.counts_during(150, 1.5) == [1, 2]
        await cluster.scale("shop_web", 4)
        assert await cluster.counts_during(20) == [4]
        assert "warming up" in (await cluster.reasons())[0]
        assert await cluster.counts_during(start_up_s + SHRUNK_S) == [4, 2]

    simulate(scenario, scaled(CPU, fields, most=50))


def test_deploys_and_rollbacks_keep_the_count() -> None:
    """New bounds clamp it, and without autoscale the file's count applies again."""

    async def scenario(cluster: Loaded) -> None:
        calling_as(LOCAL)
        await cluster.grow()
        stacks, index = cluster.manager.control.stacks, cluster.store.index
        assert not any(change.fields for change in (await stacks.plan(ApplyStackRequest(spec=scaled()))).changes)
        await cluster.apply(scaled())
        assert cluster.store.index == index
        spec = ServiceSpec()
        spec.CopyFrom(cluster.web.spec)
        spec.mode.replicated.replicas = 2  # as `docker stack deploy` sends it
        update = UpdateRequest(kind=types.OBJECT_KIND_SERVICE, id="shop_web", spec=Spec(service=spec))
        assert "its replica count is 4, not 2" in (await cluster.manager.control.objects.update(update))[1][0]
        assert (cluster.count, cluster.store.all(Stack)[0].current.number) == (4, 1)
        rollback = ApplyStackRequest(spec=StackSpec(name="shop"), rollback={"to_release": 1})
        for change in (lambda: cluster.apply(scaled(CPU, V2)), cluster.roll_back, lambda: stacks.apply(rollback)):
            await change()
            assert await cluster.counts_during(15) == [4]
        for stack, expected in ((scaled(most=3), 3), (scaled(least=5), 5), (shop(), 3)):
            await cluster.apply(stack)
            assert cluster.count == expected

    simulate(scenario, scaled())


def test_manual_scaling() -> None:
    """A count within the bounds holds for the scale-down delay, 0 holds for good, and any other is refused."""

    async def scenario(cluster: Loaded) -> None:
        with pytest.raises(InvalidArgument, match="autoscaled from 1 to 5"):
            await cluster.scale("shop_web", 6)
        await cluster.scale("shop_web", 5)
        assert await cluster.counts_during(DELAY_S - 1) == [5]
        assert await cluster.counts_during(60) == [5, 1]
        await cluster.scale("shop_web", 0)
        assert await cluster.counts_during(40, 3) == [0]
        await cluster.apply(scaled(REQUESTS))
        assert await cluster.counts_during(10) == [1, 3]

    simulate(scenario, scaled(REQUESTS))


def with_sidecar(spec: StackSpec) -> StackSpec:
    spec.services[0].annotations.labels[NAMESPACE_LABEL] = "shop"
    spec.services.append(member("app", "web", replicas=1))
    return spec


def test_a_pod_grows_as_a_whole() -> None:
    """The sidecar's count is no change to the stack either."""

    async def scenario(cluster: Loaded) -> None:
        await cluster.grow()
        assert len(cluster.running()) == 8
        index = cluster.store.index
        await cluster.apply(with_sidecar(scaled(REQUESTS)))
        assert cluster.store.index == index
        assert not diff(cluster.store, DiffStackRequest(name="shop", from_release=1)).changes

    simulate(scenario, with_sidecar(scaled(REQUESTS)))


def test_a_stack_rollback_undoes_only_the_new_settings() -> None:
    """The release before them stays, and the sidecar does not count as scaled manually."""

    async def scenario(cluster: Loaded) -> None:
        await cluster.deploy(with_sidecar(scaled(REQUESTS, V2)))
        await cluster.deploy(with_sidecar(scaled(REQUESTS, V2, most=6)))
        await cluster.scale("shop_web", 4)
        response = await roll_back(cluster)
        assert (response.restored_release, cluster.web.spec.autoscale.max_replicas) == (2, 5)
        assert (response.warnings, len(cluster.running())) == ([], 8)

    simulate(scenario, with_sidecar(scaled(REQUESTS)))


def test_a_quota_counts_the_maximum() -> None:
    """Growth needs no further admission, of a sidecar either."""

    async def scenario(cluster: Loaded) -> None:
        await cluster.set_team(tasks=5, domains=[HOST])
        for spec in (scaled(most=6), with_sidecar(scaled(most=3))):
            with pytest.raises(PolicyRefusal, match="quota"):
                await cluster.apply(spec)

    simulate(scenario, scaled())


@pytest.mark.long
@pytest.mark.parametrize("target", sampled_in_ci([CPU, REQUESTS], REQUESTS))
@pytest.mark.parametrize("reason", ["silent node", "crash loop", "canary"])
def test_what_keeps_the_replicas(target: str, reason: str) -> None:
    """The service still grows, and shrinks once the reason has gone."""

    async def scenario(cluster: Loaded) -> None:
        await cluster.grow(2.9)
        if reason == "silent node":
            cluster.silent = {"node1"}
        elif reason == "crash loop":
            cluster.behaviour.fail_starting = 1
            cluster.agents[1].end_programs(types.TASK_STATE_FAILED)
        else:
            await cluster.apply(scaled(target, V2 + "canary {replicas: 1}"))
        assert await cluster.counts_during(2 * SHRUNK_S, 0) == [3]
        assert "no replica is removed, because" in (await cluster.reasons())[0]
        assert (await cluster.counts_during(60, 9))[-1] > 3
        cluster.silent, cluster.behaviour.fail_starting = set(), 0
        await cluster.apply(scaled(target))
        assert (await cluster.counts_during(SHRUNK_S + 30, 0))[-1] == 1

    simulate(scenario, scaled(target))


def test_a_full_step_does_not_restart_the_scale_down_delay(monkeypatch: pytest.MonkeyPatch) -> None:
    """A count that could not be written is written in the next round."""

    async def scenario(cluster: Loaded) -> None:
        await cluster.grow()
        with monkeypatch.context() as patch:
            patch.setattr(Transaction, "has_room", lambda *_: False)
            assert await cluster.counts_during(SHRUNK_S, 0) == [4]
        assert await cluster.counts_during(6) == [4, 1]

    simulate(scenario, scaled())


def test_a_new_leader_waits_for_the_scale_down_delay() -> None:
    """It knows nothing about the earlier load."""

    async def scenario(cluster: Loaded) -> None:
        await cluster.grow()
        await cluster.counts_during(DELAY_S - 10, 0)
        await cluster.stop()
        await cluster.start()
        assert await cluster.counts_during(DELAY_S) == [4]
        assert await cluster.counts_during(60) == [4, 1]

    simulate(scenario, scaled())


@pytest.mark.parametrize("lie", [1e12, math.nan])
def test_a_lying_node_cannot_run_the_count_up_or_down(lie: float) -> None:
    """It speaks only for its own tasks, and each of those adds one replica at most."""

    async def scenario(cluster: Loaded) -> None:
        cluster.lies = {"node1": lie}
        counts = await cluster.counts_during(SHRUNK_S, 2.9)
        assert 3 <= min(counts) <= max(counts) <= 6

    simulate(scenario, scaled(most=50, replicas=3))


def test_tasks_without_a_node_neither_add_up_nor_stay() -> None:
    """The three that run are saturated, which justifies six."""

    async def scenario(cluster: Loaded) -> None:
        assert (await cluster.counts_during(150, 40))[-1] == 6
        assert (await cluster.counts_during(SHRUNK_S, 0.5))[-1] == 1

    simulate(scenario, scaled(CPU, ONE_PER_NODE, most=50))


def test_a_maximum_that_is_too_low_is_a_problem() -> None:
    """A short peak is none, and the problem ends with the load."""

    async def scenario(cluster: Loaded) -> None:
        await cluster.counts_during(DELAY_S, 9)
        assert not problems(cluster)
        await cluster.counts_during(DELAY_S)
        assert list(problems(cluster)) == ["service/shop_web/maximum"]
        assert await cluster.counts_during(SHRUNK_S, 5) == [5]
        assert not problems(cluster)

    simulate(scenario, scaled(REQUESTS))


def test_an_idle_service_wakes_with_its_minimum() -> None:
    """Then it grows again."""

    async def scenario(cluster: Loaded) -> None:
        await cluster.grow()
        assert await cluster.counts_during(45, 0) == [4, 2]
        assert (cluster.web.idle_since_unix_ms > 0, cluster.running()) == (True, {})
        await cluster.grow()
        await cluster.converge()

    simulate(scenario, scaled(REQUESTS, "idle_after_ms: 20000", least=2))


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 10))])
def test_faults_cause_no_wrong_count(seed: int) -> None:
    """Leaders die, nodes fail and tasks crash. The count stays within the recent needs, and recovers."""
    rng, target = random.Random(seed), (CPU, REQUESTS)[seed % 2]

    async def disturb(cluster: Loaded) -> None:
        what = rng.choice(("restart", "away", "back", "drain", "deploy", "nothing"))
        if what == "restart":
            await cluster.stop()
            await cluster.start()
        elif what in ("away", "back"):
            rng.choice(cluster.agents[1:]).connected = what == "back"
        elif what == "drain":
            await set_drained(cluster, drained=rng.random() < 0.5)
        elif what == "deploy":
            await cluster.apply(scaled(target, rng.choice(("", V2)), most=8))

    async def scenario(cluster: Loaded) -> None:
        cluster.lost_outcomes = rng.choice((0, 0.02))
        cluster.behaviour.crash_each_s = rng.choice((0, 0, 200))
        loads, highest = [0.0] * DELAY_S, 1.0
        for _ in range(12):
            with suppress(OrchError, StoreError, ProposalError):
                await disturb(cluster)
            cluster.load = rng.choice((cluster.load, cluster.load, rng.uniform(0, 5)))
            highest = max(highest, cluster.load)
            for _ in range(rng.choice((3, 20, 70))):
                loads.append(cluster.load)
                before, after = cluster.count, (await cluster.counts_during(1))[-1]
                # Requests that have moved to another node count twice until the leader gives up the first one.
                assert after <= math.ceil(1.5 * highest)
                assert after >= min(before, math.floor(min(loads[-DELAY_S:])))
        assert cluster.datastore is not None
        cluster.datastore.lost_outcomes = cluster.behaviour.crash_each_s = 0
        for agent in cluster.agents:
            agent.connected = True
        await set_drained(cluster, drained=False)
        await cluster.counts_during(SHRUNK_S + 60, 2.5)
        assert await cluster.counts_during(30) == [3]
        await cluster.converge()

    simulate(scenario, scaled(target, most=8), seed=seed)
