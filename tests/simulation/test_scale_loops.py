"""The work of the control loops and of admission grows with a change, not with the cluster or the service."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from orch_manager.control_loops.orchestrator import focus, handover, outcomes, rolling_update, slots
from orch_manager.control_loops.orchestrator.decisions import Decisions, ServiceContext
from orch_manager.control_loops.orchestrator.loop import Orchestrator, _Nodes
from orch_manager.store.transaction import STAGED_OBJECTS, Transaction
from orch_proto.objects_pb2 import Cluster, Node, Service, Stack, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, NODE_AVAILABILITY_DRAIN, ServiceSpec, StackSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, UPDATE_ORDER_START_FIRST, UPDATE_ORDER_STOP_FIRST
from simulation.bare_loops import BareLoops, bare_loops, node
from simulation.cluster import service, stack
from simulation.costs import assert_no_growth, lines_run
from simulation.virtual_time import run

Change = Callable[[BareLoops], Awaitable[None]]


def everywhere(name: str) -> ServiceSpec:
    spec = service(name, 0)
    getattr(spec.mode, "global").SetInParent()
    return spec


def shop(nodes: int, secret: bytes = b"1") -> StackSpec:
    """Returns a stack with everything that once made the loops read all tasks or all nodes."""
    agent, nowhere, waiting = everywhere("agent"), service("nowhere", 1), service("waiting", 1)
    agent.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data", target="/data")
    nowhere.task.placement.constraints.append("node.labels.gpu == yes")
    waiting.depends_on.add(service="shop_nowhere", required=True)
    small = service("small", 2)
    small.task.container.secrets.add(secret_name="shop_key")
    spec = stack(agent, nowhere, waiting, small, *(service(f"other{number}", 1) for number in range(nodes // 4)))
    spec.secrets.add(data=secret).annotations.name = "shop_key"
    return spec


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
        cluster.spec.quotas.add(prefix="shop", tasks=10_000)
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

    def decide(context: ServiceContext) -> tuple[object, ...]:
        first, (second, change) = slots.decide(context), rolling_update.decide(context)
        for decisions in (first, second):
            handover.delay_for_proxy(context, decisions)
        actions = sorted(map(repr, (*first.actions, *second.actions)))
        return actions, first.wake_ms, change, outcomes.decide(context, Decisions())

    def checked(self: Orchestrator, transaction: Transaction, service_id: str) -> ServiceContext:
        context = original(self, transaction, service_id)
        if context.resting:
            tasks, nodes = transaction.find(Task, service_id=service_id), _Nodes(transaction)
            whole = replace(context, tasks=tasks, nodes=nodes, resting=set(), resting_done=0)
            results.append((decide(context), decide(whole)))
        return context

    monkeypatch.setattr(Orchestrator, "_context", checked)
    return results


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(1, 20))])
def test_leaving_out_slots_changes_no_decision(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Updates, scaling, failures, drains and lost nodes overlap at random."""
    rng, results = random.Random(seed), compare_with_all_tasks(monkeypatch)
    monkeypatch.setattr(focus, "_QUEUED_SHOWN", 2)

    async def scenario() -> None:
        specs = [service("web", 9), everywhere("agent")]
        async with bare_loops(7) as loops:
            for turn in range(40 if seed else 15):
                spec, node_id, roll = rng.choice(specs), f"node{rng.randrange(7):04}", rng.random()
                if roll < 0.3 or not turn:
                    spec.task.container.env[:] = [f"A={rng.randrange(3)}"]
                    spec.update.order = rng.choice((UPDATE_ORDER_START_FIRST, UPDATE_ORDER_STOP_FIRST))
                    spec.update.delay_ms, specs[0].mode.replicated.replicas = rng.choice((0, 50)), rng.randint(6, 12)
                    await loops.deploy(stack(*specs))
                elif roll < 0.65 and (tasks := loops.serving(spec.annotations.name)):
                    await loops.fail(rng.choice(tasks))
                elif roll < 0.7:
                    await loops.lose([node_id])
                else:
                    fresh = node(int(node_id[4:]))
                    fresh.spec.availability = NODE_AVAILABILITY_DRAIN if roll < 0.8 else NODE_AVAILABILITY_ACTIVE
                    await loops.edit(Node, [node_id], lambda item, fresh=fresh: item.MergeFrom(fresh))  # type: ignore[misc]
                await asyncio.sleep(rng.choice((0.01, 0.1, 2)))
            await loops.settle()

    run(scenario())
    assert len(results) > 10
    for narrowed, whole in results:
        assert narrowed == whole


def test_a_retry_stops_at_the_first_tasks_of_a_service_that_still_find_no_node() -> None:
    """A crash loop beside many pending tasks must not filter all nodes for each. New room is still used in full."""

    async def filtered(replicas: int) -> int:
        async with bare_loops(4) as loops:
            await loops.deploy(stack(service("small", 1), service("large", replicas, memory_mib=30_000)))
            await loops.settle()
            placed = len(loops.serving("shop_large"))
            with lines_run("orch_manager.control_loops.scheduler.filters") as lines:
                await loops.fail(loops.serving("shop_small")[0])
                await loops.settle()
            await loops.create(node(4))
            await loops.settle()
            assert len(loops.serving("shop_large")) == placed * 5 // 4
            pending = [task for task in loops.store.all(Task) if not task.node_id]
            assert {task.status.message for task in pending} == {"no suitable node (insufficient memory on 5 nodes)"}
            return lines.total()

    assert run(filtered(170)) <= 1.3 * run(filtered(60))
