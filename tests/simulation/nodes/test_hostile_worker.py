"""Nothing that one worker reports may stop the leader or inflate the tasks of other nodes."""

import asyncio
import copy
from collections import Counter
from functools import partial

import pytest
from google.protobuf import text_format

from orch_agent.network.desired_state import LocalNode, is_peer_address
from orch_manager.dispatcher import task_statuses
from orch_manager.dispatcher.descriptions import accepted_description
from orch_manager.state import task_states
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.devices import claim
from orch_model.ids import ID_LENGTH, successor_id
from orch_network.validation import read_peer
from orch_proto.dispatcher_pb2 import Replacement, StatusBatch, TaskStatusUpdate
from orch_proto.objects_pb2 import Node, NodeDescription, Task
from orch_proto.specs_pb2 import NODE_AVAILABILITY_DRAIN
from orch_proto.types_pb2 import HEALTH_STATE_HEALTHY, HEALTH_STATE_UNHEALTHY, Device, DeviceRequest
from orch_rpc.errors import FailedPrecondition
from support.simulation import feed_harness
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.costs import assert_no_growth, lines_run
from support.simulation.pod_harness import PodCluster, member
from support.simulation.virtual_time import LoopClock, run

EARLIEST = -(2**63)
FAILED = "state: TASK_STATE_FAILED"
REPLACED = f"updates {{task_id: 'OLD' status {{{FAILED}}}}} updates {{task_id: 'NEW' status {{{FAILED}}}}}"
REPLACES = "task_id: 'NEW' replaces: 'OLD' desired_state: TASK_STATE_RUNNING"
REPORTS = {
    "timestamp": f"updates {{task_id: 'OLD' status {{{FAILED} timestamp_unix_ms: {EARLIEST}}}}}",
    "reason": f"updates {{task_id: 'OLD' status {{{FAILED} reason: 999}}}}",
    "state": "updates {task_id: 'OLD' status {state: 9999}}",
    "delay": f"{REPLACED} replacements {{{REPLACES} not_before_unix_ms: {EARLIEST}}}",
    "restart count": f"{REPLACED} replacements {{{REPLACES} restart_count: {2**32 - 1}}}",
}


async def running_cluster() -> SimulatedCluster:
    cluster = SimulatedCluster(7, nodes=1)
    await cluster.start()
    await cluster.apply(stack(service("web", 1)))
    await cluster.converge()
    return cluster


@pytest.mark.parametrize("field", REPORTS)
def test_extreme_values_do_not_stop_the_leader(monkeypatch: pytest.MonkeyPatch, field: str) -> None:
    """The control loops survive the report, and a clock step after it."""

    async def scenario() -> None:
        cluster = await running_cluster()
        (task,) = cluster.store.all(Task)
        text = REPORTS[field].replace("OLD", task.id).replace("NEW", successor_id(task.id))
        batch = text_format.Parse(text, StatusBatch())
        take = partial(
            task_statuses.apply_report, node_id="node0", replacements=batch.replacements, updates=batch.updates
        )
        await cluster.store.update(take, reason="statuses")
        await asyncio.sleep(5)
        monkeypatch.setattr(LoopClock, "offset_ms", -60_000)
        await cluster.scale("shop_web", 2)
        await cluster.converge()
        await cluster.finish()

    run(scenario())


@pytest.mark.parametrize("problems", [["x" * 900_000], ["x"] * 100_000, ["\x1b[2J\n"]], ids=["long", "many", "escape"])
def test_reported_problems_are_short_and_printable(problems: list[str]) -> None:
    """A node's problems are copied into every pending task, of any stack."""

    async def scenario() -> None:
        cluster = await running_cluster()
        await cluster.manager.registry.describe(
            cluster.manager.registry.sessions["node0"], NodeDescription(problems=problems)
        )
        await cluster.scale("shop_web", 2)
        await asyncio.sleep(2)
        (pending,) = (task for task in cluster.store.all(Task) if task.status.state == task_states.PENDING)
        await cluster.finish()
        size_bytes = pending.ByteSize()
        assert size_bytes < 5_000
        assert (pending.status.message + pending.status.error).isprintable()

    run(scenario())


@pytest.mark.parametrize("template", ["hostname: '%s'", "platform {os: '%s'}", "platform {architecture: '%s'}"])
def test_huge_node_names_are_refused(template: str) -> None:
    """The leader copies these values into task messages and expands them in host name templates."""

    async def scenario() -> None:
        cluster = await running_cluster()
        description = text_format.Parse(template % ("x" * 10_000), NodeDescription())
        with pytest.raises(FailedPrecondition, match="host name or platform"):
            await cluster.manager.registry.describe(cluster.manager.registry.sessions["node0"], description)
        await cluster.finish()

    run(scenario())


@pytest.mark.parametrize("eviction", ["drain", "label"])
def test_an_evicted_worker_cannot_take_a_slot_back(eviction: str) -> None:
    """A made-up replacement would bring the service's secrets back to the node, and cancel the task's move."""

    def evict(transaction: Transaction) -> None:
        node = transaction.edit(Node, "node0")
        if eviction == "drain":
            node.spec.availability = NODE_AVAILABILITY_DRAIN
        else:
            node.spec.annotations.labels["trusted"] = "no"
        transaction.update(node)

    async def scenario() -> None:
        cluster, spec = await running_cluster(), service("web", 1)
        spec.task.placement.constraints.append("node.labels.trusted != no")
        spec.task.container.env.append("VERSION=2")
        await cluster.apply(stack(spec))
        await cluster.converge()
        (task,) = filter(task_states.should_run, cluster.store.all(Task))
        await cluster.store.update(evict, reason="evict")
        await asyncio.sleep(30)
        forged = Replacement(task_id=successor_id(task.id), replaces=task.id, desired_state=task_states.RUNNING)
        take = partial(task_statuses.apply_report, node_id="node0", replacements=[forged], updates=[])
        taken = await cluster.store.update(take, reason="statuses")
        await cluster.finish()
        assert taken.refused == [forged.task_id]

    run(scenario())


def test_a_late_replacement_costs_no_look_at_other_tasks() -> None:
    """A worker can send thousands. Its address must still be free."""

    async def scenario(others: int) -> Counter[str]:
        cluster = await running_cluster()
        (old,) = cluster.store.all(Task)
        await cluster.apply(stack(service("web", others, stack="other"), name="other"))
        await cluster.converge()
        await cluster.finish()
        transaction = Transaction(PendingState(cluster.store), 0)
        ended, rival = transaction.edit(Task, old.id), Task(id="rival", service_id=old.service_id, slot=old.slot)
        ended.desired_state, ended.status.state = task_states.SHUTDOWN, task_states.FAILED
        rival.desired_state, rival.spec_version = task_states.RUNNING, old.spec_version
        transaction.update(ended)
        transaction.create(rival)
        late = Replacement(task_id=successor_id(old.id), replaces=old.id)
        with lines_run() as lines:
            assert not task_statuses.adoption_problem(transaction, "node0", late, has_just_ended=False)
        transaction.create(Task(id="heir", networks=old.networks))
        assert "address" in task_statuses.adoption_problem(transaction, "node0", late, has_just_ended=False)
        return lines

    assert_no_growth(run(scenario(1)), run(scenario(20)))


@pytest.mark.parametrize("task_id", ["elasticsearch".ljust(ID_LENGTH, "0"), "\u00e9" * ID_LENGTH])
def test_a_worker_cannot_choose_the_id_of_a_replacement(task_id: str) -> None:
    """A chosen ID could capture a name. The leader refuses it, and replaces the task itself."""

    async def scenario() -> None:
        cluster = await running_cluster()
        task = cluster.store.all(Task)[0]
        forged = Replacement(task_id=task_id, replaces=task.id, desired_state=task_states.RUNNING)
        ended = TaskStatusUpdate(task_id=task.id, status={"state": task_states.FAILED})
        take = partial(task_statuses.apply_report, node_id=task.node_id, replacements=[forged], updates=[ended])
        taken = await cluster.store.update(take, reason="statuses")
        await cluster.converge()
        (running,) = filter(task_states.is_serving, cluster.store.all(Task))
        await cluster.finish()
        assert taken.refused == [task_id]
        assert running.id not in (task.id, task_id)

    run(scenario())


WEB = feed_harness.service("web", "front", is_published=True)
FRONT = feed_harness.network("front")
KEY = b"k" * 32


@pytest.mark.parametrize(
    ("address", "key"),
    [
        ("192.0.2.1", b"short"),
        ("192.0.2.1", KEY),
        ("192.0.2.1%\0", b""),
        ("0.0.0.0", b""),
        ("224.0.0.1", b""),
    ],
    ids=["bad key", "another's key", "null byte", "any address", "multicast"],
)
def test_a_worker_cannot_spoil_the_table_of_peers(address: str, key: bytes) -> None:
    """The network process refuses a table with one bad entry, and WireGuard has one address for each key."""

    async def scenario() -> None:
        async with feed_harness.attached(3, FRONT, WEB) as harness:
            for number, where, given in ((1, "192.0.2.2", KEY), (0, address, key)):
                description = NodeDescription(data_path_address=where, data_path_key=given)
                await harness.registry.describe(harness.node(number).session, description)
            await harness.settle()
            peers = harness.node(2).agent.assigned.peers
            usable = {each: peers[each] for each in peers if is_peer_address(each, LocalNode("", "192.0.2.3"))}
            assert all(read_peer({"node": each, "key": usable[each].hex()}) for each in usable)
            assert usable.pop("192.0.2.2") == KEY
            assert usable in ({}, {"192.0.2.1": b""})

    run(scenario())


def test_a_worker_cannot_confuse_its_task_with_its_node() -> None:
    """It chooses both the ID of a replacement and its own address."""

    async def scenario() -> None:
        async with feed_harness.attached(2, FRONT, WEB) as harness:
            worker, forged = harness.node(0), feed_harness.task(WEB, 1, feed_harness.node_id_of(0))
            await harness.registry.describe(worker.session, NodeDescription(data_path_address=FRONT.id))
            forged.id = worker.node_id
            await harness.create(forged)
            await harness.settle()
            assert harness.node(1).agent.assigned.services[WEB.id].networks[0].endpoints
            await harness.edit(Task, forged.id, lambda task: setattr(task.status, "state", task_states.FAILED))
            await harness.settle()
            assert not harness.node(1).agent.assigned.services[WEB.id].networks[0].endpoints

    run(scenario())


def test_a_removed_worker_cannot_keep_its_session_by_not_reading() -> None:
    """It could keep reporting, and every drain would wait for it."""

    async def scenario() -> None:
        async with feed_harness.attached(1) as harness:
            worker = harness.node(0)
            worker.sender.cancel()  # type: ignore[union-attr]  # it is attached

            async def read() -> None:
                worker.is_reading.clear()
                await asyncio.Event().wait()

            vars(worker).update(read=read, locate=lambda: None)
            serving = asyncio.create_task(worker.stream.run("cluster", "1"))
            await asyncio.sleep(1)
            await harness.store.update(lambda transaction: transaction.delete(Node, worker.node_id), reason="test")
            await asyncio.sleep(10)
            worker.sender = None
            assert not serving.cancel()
            serving.result()

    run(scenario())


def test_flapping_health_does_not_cut_the_pauses_between_broadcasts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Without them, one worker could keep the leader broadcasting for half of its time."""

    async def scenario() -> None:
        task, urgent = feed_harness.task(WEB, 1, feed_harness.node_id_of(0)), list[bool]()
        async with feed_harness.attached(2, FRONT, WEB, copy.deepcopy(task)) as harness:
            broadcaster = harness.registry.distributor.broadcaster
            monkeypatch.setattr(broadcaster, "request", lambda *_, is_urgent=0: urgent.append(is_urgent))
            for state in (HEALTH_STATE_UNHEALTHY, HEALTH_STATE_HEALTHY) * 40:
                task.status.health.state = state
                await harness.edit(Task, task.id, lambda stored: stored.status.CopyFrom(task.status))
                await asyncio.sleep(0.05)
            assert 0 < (count := sum(urgent)) < 10
            await harness.edit(Task, task.id, lambda stored: setattr(stored, "desired_state", task_states.SHUTDOWN))
            await asyncio.sleep(0.05)
            assert sum(urgent) == count + 1

    run(scenario())


def test_reported_devices_are_few_and_printable() -> None:
    """A kind of device goes into the pending tasks of any stack, and the scheduler compares all the hardware."""
    good = Device(name="nvidia.com/gpu=0", hardware=["c 195:0"])
    reported = NodeDescription(devices=[good, Device(name="\x1b[2J/gpu=0")], device_problems=["\x1b[2J" * 2000] * 50)
    accepted = accepted_description("node0", reported)
    assert list(accepted.devices) == [good]
    assert "".join(accepted.device_problems).isprintable()
    assert accepted.ByteSize() < 5_000
    many = (
        Device(name=f"a.com/gpu={number}", hardware=[f"{number}.{each}" for each in range(99)]) for number in range(99)
    )
    accepted = accepted_description("node0", NodeDescription(devices=many))
    assert not accepted.devices
    assert "too many device nodes" in accepted.device_problems[0]


def test_claiming_devices_takes_linear_time() -> None:
    """Neither a node with many devices nor a request that repeats a name holds up the scheduler."""
    offered = [Device(name=f"a.com/gpu={number}", hardware=[str(number)]) for number in range(200)]
    with lines_run() as lines:
        assert claim([DeviceRequest(names=["all"] * 64)], offered) == (offered, "")
    assert lines.total() < 20 * len(offered)


@pytest.mark.parametrize("target", ["none", "made up", "another slot", "another service"])
def test_a_replacement_has_its_own_target(target: str) -> None:
    """A forged one could stay for good, as an extra replica."""

    async def scenario() -> None:
        cluster = PodCluster(7, nodes=1)
        await cluster.start()
        await cluster.settle(member("vpn"), member("app", "vpn"), member("bank"))
        old = cluster.live("app")[0]
        new_id = successor_id(old.id)
        ids = {"none": "", "another slot": cluster.live("vpn")[1].id, "another service": cluster.live("bank")[0].id}
        ids["made up"] = "n" * ID_LENGTH
        forged = Replacement(task_id=new_id, replaces=old.id, target_task_id=ids[target])
        update = TaskStatusUpdate(task_id=old.id, status={"state": task_states.FAILED})
        take = partial(task_statuses.apply_report, node_id="node0", replacements=[forged], updates=[update])
        assert (await cluster.store.update(take, reason="statuses")).refused == [new_id]
        await cluster.finish()

    run(scenario())
