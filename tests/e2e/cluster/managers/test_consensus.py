"""Under faults, real managers stay linearizable, keep acknowledged writes and recover.

Fixed seeds make the faults and requests reproducible, but not their timing.
"""

import asyncio
import os
import random
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest

from orch_playground.power import processes_of_part
from orch_proto import control_pb2, control_pb2_grpc, types_pb2
from orch_proto.control_pb2_grpc import ControlStub
from support.cluster.consensus_disk import small_disk, write_large_objects
from support.cluster.consensus_faults import EtcdNemesis, Nemesis, converged, run, wait_for_writes
from support.cluster.consensus_workload import Client, WorkloadResult, acknowledged
from support.cluster.playground_driver import ORCH, Playground, unique_subnet, wait_for
from support.cluster.shared_playgrounds import build_test_image, running_playground
from support.linearizability.explain import NotLinearizable
from support.linearizability.history import History


@pytest.fixture(scope="module")
def trio(tmp_path_factory: pytest.TempPathFactory, busybox: str) -> Iterator[Playground]:
    """Three managers, which run tasks as well."""
    playground = Playground(f"raft-{os.getpid()}", unique_subnet(3), tmp_path_factory.mktemp("raft"), managers=3)
    with running_playground(playground):
        build_test_image(playground, Path(busybox))
        yield playground


@pytest.mark.guarantee("only one leader acts")
@pytest.mark.guarantee("reads and writes are linearizable")
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_histories_under_faults_are_linearizable(trio: Playground, tmp_path: Path) -> None:
    """Reads and writes are linearizable while managers are killed, frozen, powered off and partitioned."""
    nemesis, history = Nemesis(trio, random.Random("faults")), History()

    def disturb() -> None:
        for fault in nemesis.all_faults():
            target = acknowledged(history) + 11
            fault()
            wait_for_writes(history, target)

    run(trio, disturb, "faults", tmp_path, history)


@pytest.mark.guarantee("no acknowledged write is lost")
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_a_restart_of_everything_loses_nothing(trio: Playground, tmp_path: Path) -> None:
    """No acknowledged write is lost when all hosts lose power at the same moment, twice."""
    nemesis, history = Nemesis(trio, random.Random("everything")), History()

    def disturb() -> None:
        for _ in range(2):
            wait_for_writes(history, acknowledged(history) + 11)
            nemesis.power_off_everything()
        wait_for_writes(history, acknowledged(history) + 11)

    run(trio, disturb, "everything", tmp_path, history)


@pytest.mark.guarantee("reads and writes are linearizable")
@pytest.mark.slow
@pytest.mark.timeout(120)
def test_the_checker_detects_stale_reads(trio: Playground) -> None:
    """The checker detects stale reads from a partitioned manager."""
    converged(trio)
    leader = trio.leader()
    follower = next(node for node in (1, 2, 3) if node != leader)
    history = History()
    writer = Client("writer", trio.node_layout(leader).manager_socket, history, random.Random("writer"), "stale")
    reader = Client(
        "reader", trio.node_layout(follower).manager_socket, history, random.Random("reader"), "stale", stale=True
    )

    async def write_during_partition() -> None:
        key = writer.keys[0]
        async with writer.connected() as to_leader, reader.connected() as to_follower:
            await writer.create(ControlStub(to_leader), key)
            while not reader.known:
                await reader.read(ControlStub(to_follower), key)
            await asyncio.to_thread(trio.partition, trio.node_layout(follower).hostname)
            try:
                before = acknowledged(history)
                while acknowledged(history) == before:
                    await writer.write(ControlStub(to_leader), key, base=0)
                await reader.read(ControlStub(to_follower), key)
            finally:
                await asyncio.to_thread(trio.heal)

    asyncio.run(write_during_partition())
    with pytest.raises(NotLinearizable, match="no order of these"):
        WorkloadResult(history, [writer, reader]).assert_linearizable()
    converged(trio)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.embedded
def test_a_leader_with_a_full_disk_steps_down(trio: Playground, tmp_path: Path) -> None:
    """A leader with a full disk steps down, loses no acknowledged write, and rejoins once there is space."""
    leader = trio.leader()
    with small_disk(trio, leader) as disk:
        converged(trio)
        other = next(node for node in (1, 2, 3) if node != leader)

        def disturb() -> None:
            disk.fill()
            write_large_objects(trio, other)
            wait_for(lambda: not processes_of_part(trio.node_layout(leader), "manager"), "the manager to exit")
            disk.make_room()
            wait_for(lambda: processes_of_part(trio.node_layout(leader), "manager"), "the manager's return", 40)

        run(trio, disturb, "disk", tmp_path)
    converged(trio)


DEPLOYED = """\
services:
  a:
    image: test:1
    command: ["sh", "-c", 'trap "exit 0" TERM; : {generation}; while :; do sleep 3600 & wait $!; done']
    deploy:
      replicas: 6
      update_config: {{parallelism: 0, monitor: 1s}}
      restart_policy: {{delay: 0s}}
"""


@pytest.mark.guarantee("a slot runs once")
@pytest.mark.slow
@pytest.mark.timeout(120)
def test_a_deploy_survives_a_leader_kill(trio: Playground) -> None:
    """A deploy through a follower converges even if the leader is killed midway."""
    rng = random.Random("deploys")
    for generation in (1, 2):
        leader = trio.leader()
        follower = next(node for node in (1, 2, 3) if node != leader)
        deploy = subprocess.Popen(
            [ORCH, "deploy", "--stack", "shop", "--timeout", "60s", trio.file(DEPLOYED.format(generation=generation))],
            env={**os.environ, "ORCH_HOST": f"unix://{trio.node_layout(follower).manager_socket}"},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        )
        time.sleep(rng.uniform(0.3, 1.0))  # anywhere between the request and the last container's start
        trio.kill("manager", leader)
        stdout, stderr = deploy.communicate(timeout=80)
        assert deploy.returncode == 0, (stdout, stderr)
        wait_for(lambda: not trio.orch("node", "ls", node=leader, ok=False).status, "the killed manager", 40)  # noqa: B023
        tasks = trio.wait_running("shop_a", 6, limit_s=40)
        assert {task.slot for task in tasks} == set(range(1, 7))
        assert all(f": {generation};" in task.spec.container.args[-1] for task in tasks)
    trio.orch("stack", "rm", "shop")


@pytest.mark.guarantee("no acknowledged write is lost")
@pytest.mark.parametrize("kills", [pytest.param(4, marks=pytest.mark.slow), pytest.param(30, marks=pytest.mark.long)])
def test_leaders_killed_in_a_row_lose_nothing(trio: Playground, tmp_path: Path, kills: int) -> None:
    """No write is lost when successive leaders are each killed after their first acknowledged write."""
    history = History()

    def disturb() -> None:
        for _ in range(kills):
            before = acknowledged(history)
            wait_for(lambda before=before: acknowledged(history) > before, "an acknowledged write")  # type: ignore[misc]
            trio.kill("manager", trio.leader())

    run(trio, disturb, f"row-{kills}", tmp_path, history)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_every_manager_is_replaced_under_load(trio: Playground, tmp_path: Path) -> None:
    """No write fails while each manager in turn is demoted, leaves, rejoins and is promoted."""
    history = History()

    def replace_all() -> None:
        for node in (1, 2, 3):
            target = acknowledged(history) + 17
            replace_manager(trio, node)
            wait_for_writes(history, target)

    before = raft_members(trio)
    result = run(trio, replace_all, "replaced", tmp_path, history)
    after = raft_members(trio)
    assert len(after) == 3
    assert not before & after, "every manager must have a new Raft ID"
    # Only a manager that is being removed may refuse requests, and it must give that reason.
    refused = [reason for reason in result.history.refused if "nothing is listening" not in reason]
    assert all("was removed from the cluster" in reason for reason in refused), result.history.refused


def replace_manager(playground: Playground, node: int) -> None:
    """Demotes and removes a manager, then rejoins its node as a worker and promotes it."""
    layout = playground.node_layout(node)
    other = 1 + node % 3
    name = layout.hostname
    old_id = node_ids(playground)[name]
    playground.orch("node", "demote", name, node=other)
    playground.run_on(node, str(ORCH), "cluster", "leave")
    assert not processes_of_part(layout, "manager")
    # The node announced its departure, so removal needs neither a heartbeat timeout nor --force.
    playground.orch("node", "rm", old_id, node=other)
    token = playground.orch("cluster", "token", "worker", "-q", node=other).stdout.strip()
    address = str(playground.node_layout(other).address)
    playground.run_on(node, str(ORCH), "cluster", "join", "--token", token, address)
    playground.orch("node", "promote", name, node=other)
    wait_for(lambda: name in voters(playground, other), f"the vote of {name}", 40)


def node_ids(playground: Playground) -> dict[str, str]:
    """Returns the node IDs by host name."""
    found = [item.node for item in playground.objects(types_pb2.OBJECT_KIND_NODE)]
    return {node.description.hostname: node.id for node in found}


def cluster_info(playground: Playground, node: int) -> control_pb2.ClusterInfoResponse | None:
    """Returns a manager's cluster information, or None if it does not respond."""
    with grpc.insecure_channel(f"unix:{playground.node_layout(node).manager_socket}") as channel:
        try:
            return control_pb2_grpc.ControlStub(channel).ClusterInfo(control_pb2.ClusterInfoRequest(), timeout=5)
        except grpc.RpcError:
            return None


def voters(playground: Playground, node: int) -> set[str]:
    """Returns the host names of the voters, according to one manager."""
    info = cluster_info(playground, node)
    return {item.hostname for item in info.members if not item.learner} if info is not None else set()


def raft_members(playground: Playground) -> set[int]:
    """Returns the Raft IDs of the managers."""
    info = wait_for(lambda: cluster_info(playground, 1), "a response")
    return {item.raft_id for item in info.members}


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("seed", range(2))
def test_long_histories_under_random_faults_are_linearizable(trio: Playground, tmp_path: Path, seed: int) -> None:
    """Histories stay linearizable through 100 seconds of random faults per seed."""
    rng = random.Random(f"long {seed}")

    def disturb() -> None:
        for _ in range(25):
            nemesis = (EtcdNemesis if trio.on_etcd else Nemesis)(trio, rng, hold_s=rng.choice([0.2, 1.0, 3.0, 8.0]))
            rng.choice([*nemesis.all_faults(), nemesis.power_off_everything])()

    run(trio, disturb, f"long-{seed}", tmp_path)
