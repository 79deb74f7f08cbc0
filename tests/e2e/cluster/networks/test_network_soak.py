"""A three-node network stays consistent when tasks are replaced repeatedly or kernel entries are deleted."""

import random
import re
import subprocess
import urllib.request
from collections import Counter
from collections.abc import Iterator

import pytest

from orch_network import limits
from orch_proto import objects_pb2, types_pb2
from support.cluster import network_tables
from support.cluster.playground_driver import Playground, wait_for
from support.network.client import NetworkClient

# The subnet holds just over twice the tasks, so an address leak soon exhausts it.
STACK = """
services:
  churn:
    image: test:1
    command: [httpd, -f, -p, "80", -h, /etc]
    environment: {ROUND: "NUMBER"}
    stop_signal: KILL
    x-orch: {stop_delay: 0s}
    deploy:
      replicas: REPLICAS
      update_config: {parallelism: 0, monitor: 0s, order: ORDER}
  ask:
    image: test:1
    command: [sh, -c, "while :; do wget -q -T 1 -O /dev/null http://churn/hostname; nslookup churn; sleep 0.1; done"]
    stop_signal: KILL
    x-orch: {stop_delay: 0s}
    deploy: {replicas: 3, placement: {max_replicas_per_node: 1}}
networks:
  default: {ipam: {config: [{subnet: SUBNET}]}}
"""


def _stack(replicas: int, subnet: str, *, number: int = 0, order: str = "stop-first") -> str:
    """Returns the stack file. Changing ``number`` replaces all tasks."""
    values = {"REPLICAS": str(replicas), "SUBNET": subnet, "NUMBER": str(number), "ORDER": order}
    return re.sub("|".join(values), lambda found: values[found.group()], STACK)


def _network(playground: Playground) -> objects_pb2.Network:
    found = (entry.network for entry in playground.objects(types_pb2.OBJECT_KIND_NETWORK))
    return next(item for item in found if item.spec.annotations.name == "soak_default")


def _control(playground: Playground, number: int) -> NetworkClient:
    (socket,) = playground.node_layout(number).run_dir.glob("**/network.sock")
    return NetworkClient(str(socket))


def _wait_for_tables(playground: Playground, limit_s: float = 20.0) -> None:
    """Waits until each node's kernel tables match the cluster state."""
    network = _network(playground)
    found: dict[int, dict[str, object]] = {}

    def same() -> bool:
        found.clear()
        found.update(network_tables.differences(playground, network))
        return not found

    try:
        wait_for(same, "the kernel as it is wanted", limit_s)
    except AssertionError as failure:
        raise AssertionError(f"the kernel differs from what is wanted: {found}") from failure


@pytest.fixture
def soak_cluster(trio: Playground) -> Iterator[Playground]:
    """The shared cluster; the stack of these tests is removed afterwards."""
    yield trio
    trio.orch("stack", "rm", "soak")


@pytest.mark.guarantee("nothing grows with time")
@pytest.mark.parametrize(
    ("replicas", "rounds", "subnet"),
    [
        pytest.param(6, 2, "10.77.0.0/27", marks=pytest.mark.slow),
        pytest.param(30, 34, "10.77.0.0/25", marks=[pytest.mark.long, pytest.mark.timeout(1200)]),
    ],
)
def test_replaced_tasks_leave_nothing(soak_cluster: Playground, replicas: int, rounds: int, subnet: str) -> None:
    """After many replacements under load, the tables are correct without repairs and no address has leaked."""
    for number in range(rounds + 1):
        order = "start-first" if number <= rounds // 2 else "stop-first"
        soak_cluster.deploy("soak", _stack(replicas, subnet, number=number, order=order))
    assert len(soak_cluster.wait_running("soak_churn", replicas)) == replicas
    _wait_for_tables(soak_cluster)
    for node in soak_cluster.nodes:
        with _control(soak_cluster, node.number) as control:
            assert control.reconcile() == []


def _repairs(playground: Playground) -> Counter[tuple[int, str]]:
    """Returns the repair counters, by node and kind."""
    found: Counter[tuple[int, str]] = Counter()
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    for node in playground.nodes:
        with opener.open(f"http://{node.address}:9323/metrics", timeout=10) as response:
            text = response.read().decode()
        for kind, count in re.findall(r'^orch_agent_reconcile_drift_total\{kind="([^"]+)"\} (\S+)', text, re.MULTILINE):
            found[node.number, kind] += int(float(count))
    return found


def _output(path: object, command: str) -> list[str]:
    args = ["nsenter", f"--net={path}", "--", *command.split()]
    return subprocess.run(args, capture_output=True, text=True, check=True).stdout.splitlines()


def _delete_random_entries(path: object, rng: random.Random) -> set[str]:
    """Deletes random entries of each kind from a router, and returns the expected repair kinds."""

    def some(command: str) -> list[list[str]]:
        lines = [line.split() for line in _output(path, command)]
        return rng.sample(lines, k=(len(lines) + 1) // 2)

    for route in some("ip -4 route show dev vx0"):
        _output(path, f"ip route delete {route[0]}")
    for neighbour in some("ip neigh show dev vx0 nud permanent"):
        _output(path, f"ip neigh delete {neighbour[0]} dev vx0")
    for entry in some("bridge fdb show dev vx0"):
        _output(path, f"bridge fdb delete {entry[0]} dev vx0 dst {entry[entry.index('dst') + 1]}")
    _output(path, "nft flush map ip orch backends")
    _output(path, "ip rule delete priority 100")
    _output(path, "ip address flush dev up0")
    return {
        *("router-route", "router-neighbour", "overlay-forwarding"),
        *("router-elements", "router-rule", "router-address"),
    }


@pytest.mark.long
@pytest.mark.timeout(600)
def test_deleted_entries_are_repaired(soak_cluster: Playground) -> None:
    """Every node restores deleted entries automatically and counts the repairs in its metrics."""
    rng = random.Random("vandal")
    soak_cluster.deploy("soak", _stack(6, "10.77.0.0/27"))
    _wait_for_tables(soak_cluster)
    network = _network(soak_cluster)

    def damage_and_wait() -> None:
        before = _repairs(soak_cluster)
        expected = {
            (node.number, kind)
            for node in soak_cluster.nodes
            for kind in _delete_random_entries(network_tables.router(soak_cluster, node.number, network.id), rng)
        }
        # A pass that overlaps the deletions repairs only some of them, so each node must count each kind.
        limit_s = 3 * limits.RECONCILE_EVERY_S
        wait_for(lambda: expected <= (_repairs(soak_cluster) - before).keys(), f"counts of {expected}", limit_s)
        _wait_for_tables(soak_cluster, limit_s)

    for _ in range(3):
        damage_and_wait()
