"""A release starts no program on data that it is incompatible with."""

import asyncio
import time

import pytest
from google.protobuf import text_format

from orch_manager.releases.revision_choice import is_lost, note_lost
from orch_manager.state import task_states
from orch_proto import defaults
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from support.simulation.cluster import service, stack
from support.simulation.shop_harness import BROKEN, NOWHERE, V2, V3, VOLUME, Cluster, deployed, request, roll_back
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow
AFTER_GATE = 'depends_on {service: "shop_gate" required: true}'
DEVICE = 'task {container {devices {host_path: "/dev/fuse" container_path: "/dev/fuse"}}}'
HOST_NETWORK = 'task {container {namespaces {network: "host"}}}'
HOST_PORT = "endpoint {ports {published_port: 8080 target_port: 80 mode: PUBLISH_MODE_HOST}}"
ROUTE = 'endpoint {routes {host: "shop.localhost" port: 80}}'


def single(name: str, fields: str = "", replicas: int = 1) -> ServiceSpec:
    spec = service(name, replicas)
    spec.update.max_failure_ratio = 0
    return text_format.Merge(fields, spec)


def bind(path: str) -> str:
    return f'task {{container {{mounts {{type: MOUNT_TYPE_BIND source: "{path}" target: "/data"}}}}}}'


def running(cluster: Cluster, name: str) -> list[list[str]]:
    """Returns the environment of each running task of a service."""
    tasks = (task for task in cluster.store.all(Task) if task.id in cluster.running())
    return [list(task.spec.container.env) for task in tasks if task.service_name == f"shop_{name}"]


@pytest.mark.parametrize(
    ("old", "new", "was_stopped"),
    [(VOLUME, VOLUME, True), (bind("/srv/db"), bind("/srv/db/"), False), (bind("/srv/db/16"), bind("/srv/db"), False)],
    ids=["stopped new service", "trailing slash", "parent directory"],
)
def test_a_pruned_writer_stops_first(old: str, new: str, *, was_stopped: bool) -> None:
    async def scenario() -> None:
        async with deployed(stack(single("blue", old), *[single("green", new, 0)] * was_stopped)) as cluster:
            await cluster.deploy(stack(single("green", new), single("gate", NOWHERE)))
            assert (running(cluster, "blue"), running(cluster, "green")) == ([], [[]])

    run(scenario())


@pytest.mark.parametrize(
    ("old", "new", "reason"),
    [
        (DEVICE, DEVICE, "device /dev/fuse"),
        (HOST_NETWORK, HOST_NETWORK, "the host's network"),
        (HOST_PORT, HOST_PORT, "host port 8080/tcp"),
        ("endpoint {ports {published_port: 80 target_port: 80}}", ROUTE, "ports 80 and 443"),
        (bind("/run/docker.sock"), bind("/run/docker.sock"), ""),
    ],
    ids=["device", "host network", "host port", "port of routes", "socket"],
)
def test_a_pruned_service_stops_first_only_for_what_cannot_be_shared(old: str, new: str, reason: str) -> None:
    """The deploy says why, and a rollback brings the service back."""

    async def scenario() -> None:
        blue, green = single("blue", old), single("green", new + NOWHERE)
        if old == HOST_NETWORK:
            del blue.task.networks[:], green.task.networks[:]
        async with deployed(stack(blue)) as cluster:
            response = await cluster.manager.control.stacks.apply(ApplyStackRequest(spec=stack(green), prune=True))
            await asyncio.sleep(15)
            assert any((reason or "pending removal") in change.remark for change in response.changes)
            assert running(cluster, "blue") == ([] if reason else [[]])
            await roll_back(cluster, 1)
            assert running(cluster, "blue") == [[]]

    run(scenario())


@pytest.mark.parametrize("of_stack", [False, True])
@pytest.mark.parametrize("is_server", [False, True])
def test_a_rollback_starts_a_server_that_has_once_exited(*, of_stack: bool, is_server: bool) -> None:
    """It exited with 0 on a signal, and has run since its restart. A repeated migration runs only briefly."""
    server = "task {restart {condition: RESTART_CONDITION_ON_FAILURE}}"

    async def scenario() -> None:
        async with deployed(stack(single("web", server))) as cluster:
            for agent in cluster.agents:
                agent.end_programs(task_states.COMPLETE)
            await asyncio.sleep(15)
            await cluster.deploy(stack(single("web", server), single("other")))
            await request(cluster, restart=True, wait_s=40 if is_server else 8)
            await cluster.deploy(stack(single("web", server + V2)))
            await (roll_back(cluster, 1) if of_stack else cluster.roll_back())
            assert running(cluster, "web") == ([[]] if is_server else [])

    run(scenario())


def test_a_service_pending_removal_does_not_start_its_new_revision() -> None:
    """The migration that the new revision has waited for is pruned too, and has never run."""

    async def scenario() -> None:
        waiting = stack(single("web", V2 + AFTER_GATE), single("gate", NOWHERE))
        async with deployed(stack(single("web")), waiting, stack(single("site", NOWHERE))) as cluster:
            assert running(cluster, "web") == [[]]
            await cluster.deploy(stack(single("web", V2 + AFTER_GATE), single("gate")))
            assert running(cluster, "web") == [["V=2"]]

    run(scenario())


def test_a_skipped_migration_does_not_run_while_the_next_one_waits() -> None:
    once = "task {restart {condition: RESTART_CONDITION_NONE}}"

    async def scenario() -> None:
        async with deployed(stack(single("migrate", once))) as cluster:
            for agent in cluster.agents:
                agent.end_programs(task_states.COMPLETE)
            await asyncio.sleep(15)
            await cluster.deploy(stack(single("migrate", once + V2)))
            await roll_back(cluster, 1)
            assert running(cluster, "migrate") == []
            await cluster.deploy(stack(single("migrate", once + V3 + AFTER_GATE), single("gate", NOWHERE)))
            assert running(cluster, "migrate") == []
            await cluster.deploy(stack(single("migrate", once + V3 + AFTER_GATE), single("gate")))
            assert running(cluster, "migrate") == [["V=3"]]

    run(scenario())


def test_an_old_database_does_not_return_to_a_bind_mount() -> None:
    async def scenario() -> None:
        async with deployed(stack(single("web", bind("/srv/db")))) as cluster:
            cluster.behaviour.broken_env = "BROKEN=1"
            await cluster.deploy(stack(single("web", bind("/srv/db") + BROKEN)))
            for replicas in (0, 1):
                await cluster.scale("shop_web", replicas)
                await asyncio.sleep(15)
            assert running(cluster, "web") == []
            await cluster.roll_back()
            assert running(cluster, "web") == [[]]

    run(scenario())


def test_many_lost_slots_do_not_stall_the_leader() -> None:
    edited, slots = Service(), range(1, defaults.MAX_REPLICAS)
    for slot in slots:
        note_lost(slot, edited)
    started_s = time.thread_time()
    assert [slot for slot in range(defaults.MAX_REPLICAS + 1) if is_lost(slot, edited)] == list(slots)
    assert time.thread_time() - started_s < 1
