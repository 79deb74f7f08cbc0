"""A change costs the same in a large cluster as in a small one, except for the nodes that it concerns.

These tests look at the whole manager. The other `test_scale_*` files look at its parts.
"""

import asyncio
import json
import os
import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from orch_manager.state import task_states
from orch_manager.store.transaction import STAGED_OBJECTS, Transaction
from orch_proto.objects_pb2 import Cluster, Config, Node, Task
from orch_proto.specs_pb2 import NODE_ROLE_WORKER, ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME
from support.paths import TESTS
from support.simulation import virtual_time
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.costs import assert_no_growth, lines_run

pytestmark = pytest.mark.slow

BENCHMARK = TESTS / "bench/many_nodes.py"
#: Long enough for each change to take effect, in virtual seconds.
WINDOW_S = 2.0


def site(name: str, stack_name: str = "shop") -> ServiceSpec:
    """Returns a service with one task, a route and a volume."""
    spec = service(name, 1, stack=stack_name)
    spec.endpoint.routes.add(host=f"{name}.test", port=80)
    spec.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=name, target="/data")
    return spec


def assign_roles(transaction: Transaction) -> None:
    """Leaves one manager, which is also the only ingress node."""
    cluster = transaction.edit(Cluster, "cluster")
    cluster.spec.ingress.constraints.append("node.id==node0")
    transaction.update(cluster)
    for stored in transaction.all(Node):
        if (node := transaction.edit(Node, stored.id)).id != "node0":
            node.role = node.spec.desired_role = NODE_ROLE_WORKER
            transaction.update(node)


def label_node(transaction: Transaction) -> None:
    node = transaction.edit(Node, "node1")
    node.spec.annotations.labels["zone"] = "a"
    transaction.update(node)


def create_config(transaction: Transaction) -> None:
    config = Config(id="config")
    config.spec.annotations.name = "config"
    transaction.create(config)


async def costs_of_changes(nodes: int) -> dict[str, Counter[str]]:
    """Returns the manager's lines for each change and its events, without heartbeats and beside unrelated services."""
    cluster = SimulatedCluster(1, nodes=nodes)
    await cluster.start()
    await cluster.store.update(assign_roles, reason="roles")
    await asyncio.sleep(1)  # all nodes attach, so that each gets two tasks
    await cluster.apply(stack(*(site(f"other{number}") for number in range(2 * nodes))))
    await cluster.apply(stack(site("web", "small"), name="small"))
    await cluster.converge()
    cluster.stop_checking()
    cluster.manager.registry.liveness.set_period(3_600_000)
    await asyncio.sleep(6)
    cluster.behaviour.poll_s = 3600
    await asyncio.sleep(1)

    async def fail_task() -> None:
        for agent in cluster.agents:
            agent.end_programs(task_states.FAILED, service_name="small_web")

    changes = {
        "a failed task": fail_task,
        "a node's label": lambda: cluster.store.update(label_node, reason="label"),
        "a new config": lambda: cluster.store.update(create_config, reason="config"),
        "scaling up": lambda: cluster.scale("small_web", 3),
        "scaling down": lambda: cluster.scale("small_web", 1),
    }
    costs = {}
    await cluster.manager.events._save()
    for name, change in changes.items():
        with lines_run("orch_manager") as costs[name]:
            await change()
            await asyncio.sleep(WINDOW_S)
            await cluster.manager.events._save()
        assert not cluster.divergence_reason()
    await cluster.finish()
    return costs


def test_the_manager_visits_only_what_a_change_concerns() -> None:
    small, large = (virtual_time.run(costs_of_changes(nodes)) for nodes in (4, 32))
    for name in small:
        assert_no_growth(small[name], large[name])


def measured(nodes: int) -> dict[str, dict[str, int]]:
    """Runs the benchmark, whose nodes all share one network, and returns the figures of each phase."""
    command = [sys.executable, BENCHMARK, str(nodes), "--phases", "fail,join"]
    output = subprocess.run(command, env=os.environ | {"PATIENCE": "4"}, capture_output=True, text=True, check=False)
    assert output.returncode == 0, output.stdout + output.stderr
    return json.loads(output.stdout.splitlines()[-1])["phases"]


def test_a_real_manager_sends_and_logs_bytes_in_proportion_to_the_change() -> None:
    """With 100 tasks or 300, a node gets a few small messages for a failed task or a new node."""
    sizes = (10, 30)
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(measured, sizes))
    for nodes, phases in zip(sizes, results, strict=True):
        assert phases["deploy"]["log_bytes"] / (10 * nodes) < 1000
        failures = 5 * nodes
        assert phases["fail"]["sent_bytes"] / failures < 1000
        assert phases["fail"]["messages"] / failures < 6
        assert phases["join"]["messages"] / nodes < 3


def test_a_large_deploy_places_tasks_while_it_creates_others() -> None:
    """Only the tasks of its first step, and of those in which their network grows, need a second write."""

    async def first_states() -> Counter[int]:
        cluster = SimulatedCluster(1, nodes=3)
        await cluster.start()
        await asyncio.sleep(1)
        with cluster.store.watch(Task, predicate=lambda event: event.old is None) as created:
            await cluster.apply(stack(*(service(f"web{number}", 100) for number in range(4))))
            await cluster.converge()
            states = Counter(event.new.status.state for event in created.drain())
        await cluster.finish()
        return states

    assert virtual_time.run(first_states())[task_states.ASSIGNED] >= 400 - 2 * STAGED_OBJECTS
