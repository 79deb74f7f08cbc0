"""The work of the control loops and of admission grows with a change, not with the cluster or the service."""

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from orch_manager.control_loops.orchestrator import focus, graceful_replacement, jobs, rolling_update, slots
from orch_manager.control_loops.orchestrator.decisions import ServiceContext
from orch_manager.control_loops.orchestrator.dependency_waits import DependencyWaits
from orch_manager.control_loops.orchestrator.loop import Orchestrator, _Nodes
from orch_manager.control_loops.orchestrator.reconcilers import global_nodes
from orch_manager.state import task_states
from orch_manager.store.transaction import STAGED_OBJECTS, Transaction
from orch_model.services.modes import is_global, is_job
from orch_model.services.rollout_status import RolloutInputs, evaluate_rollout
from orch_proto.objects_pb2 import Cluster, Node, Service, Stack, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NODE_AVAILABILITY_DRAIN, ServiceSpec, StackSpec, Team
from orch_proto.types_pb2 import (
    DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY,
    MOUNT_TYPE_VOLUME,
    UPDATE_ORDER_START_FIRST,
    UPDATE_ORDER_STOP_FIRST,
)
from support.simulation.bare_loops import BareLoops, bare_loops, node
from support.simulation.cluster import service, stack
from support.simulation.costs import assert_no_growth, lines_run
from support.simulation.virtual_time import run

Change = Callable[[BareLoops], Awaitable[None]]


def everywhere(name: str) -> ServiceSpec:
    spec = service(name, 0)
    getattr(spec.mode, "global").SetInParent()
    return spec


def shop(nodes: int, secret: bytes = b"1") -> StackSpec:
    """Returns a stack with everything that once made the loops read all tasks or all nodes."""
    agent, nowhere, waiting = everywhere("agent"), service("nowhere", 1), service("waiting", 1)
    agent.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="shop_data", target="/data")
    nowhere.task.placement.constraints.append("node.labels.gpu == yes")
    waiting.depends_on.add(service="shop_nowhere", required=True)
    small = service("small", 2)
    small.task.container.secrets.add(secret_name="shop_key")
    spec = stack(agent, nowhere, waiting, small, *(service(f"other{number}", 1) for number in range(nodes // 4)))
    spec.secrets.add(data=secret).annotations.name = "shop_key"
    return spec


@pytest.mark.slow
def test_a_single_change_costs_the_same_in_a_larger_cluster() -> None:
    """This holds with a quota, a replaced secret, an unplaced task, a waiting service and a volume on every node."""
    changes: dict[str, Change] = {
        "replica fails": lambda loops: loops.fail(loops.serving("shop_small")[0]),
        "global task fails": lambda loops: loops.fail(loops.serving("shop_agent")[0]),
        "service goes": lambda loops: loops.edit(
            Service, [loops.serving("shop_other0")[0].service_id], lambda item: setattr(item, "pending_delete", True)
        ),
        "unplaced task goes": lambda loops: loops.edit(
            Service,
            [item.id for item in loops.store.find(Service, name="shop_nowhere")],
            lambda item: setattr(item, "pending_delete", True),
        ),
        "node joins": lambda loops: loops.create(node(9999)),
        "node is lost": lambda loops: loops.lose(["node9999"]),
    }

    async def costs(nodes: int) -> dict[str, Counter[str]]:
        cluster, found = Cluster(id="cluster"), {}
        cluster.teams["shop"].CopyFrom(Team(name="shop", tasks=10_000))
        async with bare_loops(nodes, cluster) as loops:
            for secret in (b"1", b"2"):
                await loops.deploy(shop(nodes, secret))
                await loops.settle()
            for name, change in changes.items():
                if name.endswith("fails"):  # the first failure finds the slots that have come to rest
                    await change(loops)
                    await loops.settle()
                work = change(loops)
                with lines_run() as found[name]:
                    await work
                    await loops.settle()
        return found

    small, large = run(costs(12)), run(costs(60))
    for name in changes:
        assert_no_growth(small[name], large[name], factor=1.15)


@pytest.mark.slow
def test_a_large_service_costs_the_same_per_task() -> None:
    """Its deploy and its update take linear work, and a failure takes constant work."""

    async def costs(replicas: int) -> list[Counter[str]]:
        spec = service("web", replicas)
        spec.update.parallelism = 10
        async with bare_loops(3) as loops:
            with lines_run() as deploy:
                await loops.deploy(stack(spec))
                await loops.settle()
            spec.task.container.env.append("A=1")
            with lines_run() as update:
                await loops.deploy(stack(spec))
                await loops.settle()
            work = loops.fail(loops.serving("shop_web")[0])
            with lines_run() as failure:
                await work
                await loops.settle()
            assert [task.spec_version for task in loops.serving("shop_web")] == [2] * replicas
        return [deploy, update, failure]

    for small, large, factor in zip(run(costs(20)), run(costs(60)), (3.3, 3.8, 1.15), strict=True):
        assert_no_growth(small, large, factor=factor)


async def complete(loops: BareLoops, tasks: list[Task]) -> None:
    await loops.edit(
        Task, [task.id for task in tasks], lambda item: setattr(item.status, "state", task_states.COMPLETE)
    )


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["job", "global job", "canary", "paused", "dependency"])
def test_the_end_of_a_task_costs_the_same_among_more_tasks(shape: str) -> None:
    async def cost(size: int) -> Counter[str]:
        spec, waiting = service("web", size), everywhere("waiting")
        waiting.depends_on.add(service="shop_web", required=True, condition=DEPENDENCY_CONDITION_COMPLETED_SUCCESSFULLY)
        if shape == "job":
            spec.mode.replicated_job.total_completions, spec.mode.replicated_job.max_concurrent = 2 * size, size
        elif shape == "global job":
            spec.mode.global_job.SetInParent()
        async with bare_loops(size) as loops:
            await loops.deploy(stack(spec, *[waiting] * (shape == "dependency")))
            await loops.settle()
            if shape in ("canary", "paused"):
                spec.canary.replicas, spec.update.max_failure_ratio = 1, 0
                spec.task.container.env.append("A=1")
                await loops.deploy(stack(spec))
                await loops.settle()
            if shape == "paused":
                await loops.fail(max(loops.serving("shop_web"), key=lambda task: task.spec_version))
            for _ in range(2):  # the first finds the slots that have come to rest
                task = min(loops.serving("shop_web"), key=lambda task: (task.spec_version, -task.slot))
                with lines_run("orch_manager.control_loops.orchestrator") as lines:
                    await (loops.fail(task) if shape in ("canary", "paused") else complete(loops, [task]))
                    await loops.settle()
        return lines

    assert_no_growth(run(cost(12)), run(cost(36)), factor=1.15)


@pytest.mark.parametrize(
    "shape",
    ["scale down", "removal", *(pytest.param(shape, marks=pytest.mark.long) for shape in ("placement", "global"))],
)
def test_a_change_to_many_slots_costs_the_same_per_slot(shape: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orch_manager.store.transaction.STAGED_OBJECTS", 16)
    monkeypatch.setattr("orch_manager.control_loops.orchestrator.reconciliation._LONGEST_REDECIDED", 0)

    async def cost(size: int) -> Counter[str]:
        spec = service("web", size)
        async with bare_loops(size if shape == "global" else 2) as loops:
            await loops.deploy(stack(spec))
            await loops.settle()
            spec.mode.replicated.replicas = 2 if shape == "scale down" else size
            spec.task.placement.constraints.extend(["node.hostname != node0000"] * (shape == "placement"))
            with lines_run("orch_manager.control_loops.orchestrator") as lines:
                if shape == "removal":
                    ids = [loops.store.all(Service)[0].id]
                    await loops.edit(Service, ids, lambda item: setattr(item, "pending_delete", True))
                else:
                    await loops.deploy(stack(spec, *[everywhere("agent")] * (shape == "global")))
                await loops.settle()
            live = list(filter(task_states.should_run, loops.store.all(Task)))
            assert len(live) == {"scale down": 2, "placement": size, "global": 2 * size, "removal": 0}[shape]
        return lines

    assert_no_growth(run(cost(32)), run(cost(128)), factor=4.6)


@pytest.mark.slow
def test_admission_reads_the_cluster_once_for_all_services() -> None:
    """A further service in a deploy costs the same, however many nodes and services there are."""

    def request(count: int) -> StackSpec:
        spec = stack(*(service(f"s{number}", 1, stack="new", memory_mib=1) for number in range(count)), name="new")
        spec.networks[0].ipam.pools.add(subnet="192.0.2.0/24")
        for number, item in enumerate(spec.services):
            item.task.container.hostname = "{{.Node.Hostname}}"
            item.task.networks[0].ipv4_address = f"192.0.2.{number + 10}"
            item.endpoint.ports.add(target_port=80, published_port=8000 + number)
            item.endpoint.routes.add(host=f"s{number}.example", port=80)
        return spec

    async def further_services(nodes: int) -> Counter[str]:
        async with bare_loops(nodes) as loops:
            await loops.deploy(stack(*(service(f"s{number}", 0) for number in range(nodes))))
            counts = []
            for count in (1, 1, 6):  # the first fills the caches
                with lines_run() as lines:
                    loops.plan(loops.store, request(count))
                counts.append(lines)
        return counts[2] - counts[1]

    assert_no_growth(run(further_services(3)), run(further_services(40)), factor=1.05)


@pytest.mark.slow
def test_steps_are_bounded() -> None:
    """No entry of the loops is large, whether tasks are created, replaced or removed."""

    async def scenario() -> None:
        async with bare_loops(2) as loops:
            sizes: list[int] = []
            loops.store.on_applied = lambda _index, entry: sizes.extend(
                len(events) for changes, events in entry or () if changes.reason == "control loops"
            )
            await loops.deploy(stack(service("web", 130)))
            await loops.settle()
            await loops.lose(["node0000"])
            await loops.settle()
            assert len(loops.serving("shop_web")) == 130
            await loops.edit(Stack, [loops.store.all(Stack)[0].id], lambda item: setattr(item, "pending_delete", True))
            await asyncio.sleep(600)
            assert not loops.store.all(Stack)
            assert max(sizes) <= STAGED_OBJECTS + 2

    run(scenario())


def compare_with_all_tasks(monkeypatch: pytest.MonkeyPatch) -> list[tuple[object, object]]:
    """Returns a list that gets the decisions for each narrowed context, and those for the whole one."""
    original, results = Orchestrator._context, list[tuple[object, object]]()

    def phase(context: ServiceContext) -> int:
        inputs = RolloutInputs(context.service, context.tasks, lambda _: False, context.now_ms, context.resting_done)
        return evaluate_rollout(inputs).phase

    def decide(context: ServiceContext) -> tuple[object, ...]:
        nodes = is_global(context.service) and len(global_nodes(context)) + len(context.resting)
        if is_job(context.service):
            decisions = jobs.decide(context)
            return sorted(map(repr, decisions.actions)), decisions.wake_ms, nodes, phase(context)
        first, (second, change) = slots.decide(context), rolling_update.decide(context)
        for decisions in (first, second):
            graceful_replacement.delay_for_proxy(context, decisions)
        actions = sorted(map(repr, (*first.actions, *second.actions)))
        return actions, first.wake_ms, change, nodes, phase(context)

    def checked(self: Orchestrator, transaction: Transaction, service_id: str) -> ServiceContext:
        context = original(self, transaction, service_id)
        if context.resting:
            tasks, nodes = transaction.find(Task, service_id=service_id), _Nodes(transaction)
            whole = replace(context, tasks=tasks, nodes=nodes, resting=set(), resting_done=0, resting_active=0)
            results.append((decide(context), decide(whole)))
        return context

    def dependency(self: DependencyWaits, transaction: Transaction, name: str) -> object:
        found = [kept(waits, transaction, name) for waits in (self, DependencyWaits())]
        groups = [(slots.failed, slots.ready, slots.available) for _, slots in filter(None, found)]
        states = [(set(failed), *({*by[key]} for by in rest for key in range(4))) for failed, *rest in groups]
        results.append((states[:1], states[1:]))
        return found[0]

    kept = DependencyWaits._dependency
    monkeypatch.setattr(DependencyWaits, "_dependency", dependency)
    monkeypatch.setattr(Orchestrator, "_context", checked)
    return results


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 8))])
def test_leaving_out_slots_changes_no_decision(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Updates, canaries, pauses, jobs, scaling, placements, failures, drains and lost nodes overlap at random."""
    rng, results = random.Random(seed), compare_with_all_tasks(monkeypatch)
    monkeypatch.setattr(focus, "_QUEUED_SHOWN", 2)
    monkeypatch.setattr("orch_manager.control_loops.orchestrator.reconciliation._LONGEST_REDECIDED", 0)
    monkeypatch.setattr("orch_manager.store.transaction.STAGED_OBJECTS", 20)

    async def scenario() -> None:
        specs = [service("web", 9), everywhere("agent"), service("job", 0), service("sweep", 0), service("last", 1)]
        specs[2].mode.replicated_job.max_concurrent, specs[2].task.restart.max_attempts = 4, 2
        specs[3].mode.global_job.SetInParent()
        async with bare_loops(7) as loops:
            for turn in range(60 if seed else 15):
                spec, node_id, roll = rng.choice(specs[:2] * 2 + specs[2:4]), f"node{rng.randrange(7):04}", rng.random()
                if roll < 0.3 or not turn:
                    spec.task.container.env[:] = [f"A={rng.randrange(3)}"]
                    spec.update.order = rng.choice((UPDATE_ORDER_START_FIRST, UPDATE_ORDER_STOP_FIRST))
                    spec.update.delay_ms, specs[0].mode.replicated.replicas = rng.choice((0, 50)), rng.randint(6, 12)
                    specs[2].mode.replicated_job.total_completions = rng.randint(6, 12)
                    if rng.random() < 0.4:
                        spec.task.placement.constraints[:] = [f"node.hostname != {node_id}"]
                    if spec in specs[:2]:
                        spec.update.max_failure_ratio, spec.update.monitor_ms = rng.choice(((1, 100), (0, 3000)))
                        spec.ClearField("canary")
                        if rng.random() < 0.4:
                            spec.canary.replicas = rng.randint(1, 2)
                    specs[4].task.container.env[:] = [f"A={turn}"]
                    del specs[4].depends_on[:]
                    specs[4].depends_on.add(service=rng.choice(specs[:4]).annotations.name, required=True)
                    await loops.deploy(stack(*specs))
                elif roll < 0.65 and (tasks := loops.serving(spec.annotations.name)):
                    await loops.fail(max(rng.choices(tasks, k=3), key=lambda task: task.spec_version))
                elif roll < 0.7:
                    await loops.lose([node_id])
                else:
                    fresh = node(int(node_id[4:]))
                    fresh.spec.availability = NODE_AVAILABILITY_DRAIN if roll < 0.8 else NODE_AVAILABILITY_ACTIVE
                    await loops.edit(Node, [node_id], lambda item, fresh=fresh: item.MergeFrom(fresh))  # type: ignore[misc]
                await complete(loops, [*loops.serving("shop_job")[:1], *loops.serving("shop_sweep")[: turn % 2]])
                await asyncio.sleep(rng.choice((0.01, 0.1, 2, 4)))
            await loops.settle()

    run(scenario())
    assert len(results) > 10
    for narrowed, whole in results:
        assert narrowed == whole


@pytest.mark.slow
def test_a_retry_stops_at_the_first_tasks_of_a_service_that_still_find_no_node() -> None:
    """A crash loop beside many pending tasks must not filter all nodes for each. New room is still used in full."""

    async def filtered(replicas: int) -> int:
        async with bare_loops(4) as loops:
            await loops.deploy(stack(service("small", 1), service("large", replicas, memory_mib=30_000)))
            await loops.settle()
            placed = len(loops.serving("shop_large"))
            with lines_run("orch_manager.scheduling.filters") as lines:
                await loops.fail(loops.serving("shop_small")[0])
                await loops.settle()
            await loops.create(node(4))
            await loops.settle()
            assert len(loops.serving("shop_large")) == placed * 5 // 4
            pending = [task for task in loops.store.all(Task) if not task.node_id]
            assert {task.status.message for task in pending} == {"no suitable node (insufficient memory on 5 nodes)"}
            return lines.total()

    assert run(filtered(170)) <= 1.3 * run(filtered(60))
