"""The scheduler filters nodes, explains rejections, spreads tasks and never overcommits."""

from collections import Counter

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from orch_manager.scheduling.nodes import NodeSet
from orch_manager.scheduling.placement import place
from orch_manager.state import task_states
from orch_manager.state.image_platforms import of_architecture, set_platforms
from orch_model.services.constraints import ConstraintSyntaxError, parse
from orch_proto.objects_pb2 import Node, NodeState, Task
from orch_proto.specs_pb2 import NodeAvailability, NodeRole
from orch_proto.types_pb2 import PortConfig, PublishMode

MIB = 1024 * 1024
NOW_MS = 1_000_000_000


def node(name: str, *, memory_mib: int = 1024, cpus: float = 4, **labels: str) -> Node:
    created = Node(id=name, role=NodeRole.NODE_ROLE_WORKER)
    created.spec.availability = NodeAvailability.NODE_AVAILABILITY_ACTIVE
    created.spec.annotations.labels.update(labels)
    created.status.state = NodeState.NODE_STATE_READY
    created.description.hostname = name
    created.description.platform.os, created.description.platform.architecture = "linux", "x86_64"
    created.description.resources.memory_bytes = memory_mib * MIB
    created.description.resources.nano_cpus = int(cpus * 1e9)
    return created


def pending(name: str, *, service: str = "web", memory_mib: int = 0) -> Task:
    task = Task(id=name, service_id=service, spec_version=1, slot=1, desired_state=task_states.RUNNING)
    task.status.state = task_states.PENDING
    task.spec.resources.reservations.memory_bytes = memory_mib * MIB
    return task


def cluster(*nodes: Node) -> NodeSet:
    created = NodeSet()
    for item in nodes:
        created.put_node(item)
    return created


def where(tasks: list[Task], nodes: NodeSet) -> Counter[str]:
    return Counter(placement.node_id for placement in place(tasks, nodes, NOW_MS).placements)


def test_tasks_of_a_service_spread_evenly() -> None:
    """Three identical nodes get three of nine tasks each."""
    nodes = cluster(node("a"), node("b"), node("c"))
    assert where([pending(str(n)) for n in range(9)], nodes) == {"a": 3, "b": 3, "c": 3}


@pytest.mark.parametrize(
    ("wanted", "expected"),
    [
        ("amd64/v3", {"v3"}),
        ("amd64/v2", {"v3"}),
        ("amd64/v4", {""}),
        ("amd64/", {"v1", "v3"}),
        ("arm/v7", {"v7", "v8"}),
    ],
)
def test_a_platform_needs_its_cpu_variant(wanted: str, expected: set[str]) -> None:
    """A service that names a variant runs only on CPUs that have it."""
    nodes = [node(name) for name in ("v1", "v3", "v6", "v7", "v8")]
    for item, architecture in zip(nodes, ("amd64", "amd64", "arm", "arm", "arm64"), strict=True):
        item.description.platform.architecture, item.description.platform.variant = architecture, item.id
    tasks = [pending(str(n)) for n in range(5)]
    architecture, variant = wanted.split("/")
    for task in tasks:
        task.spec.placement.platforms.add(os="linux", architecture=architecture, variant=variant)
    assert where(tasks, cluster(*nodes)).keys() == expected


def test_a_node_name_must_fit_the_hostname_template() -> None:
    """A node that would reject the expanded host name gets no task."""
    tasks, long = [pending(str(n)) for n in range(2)], node("n" * 60)
    for task in tasks:
        task.spec.container.hostname = "web-{{.Node.Hostname}}"
    assert where(tasks, cluster(long, node("short"))) == {"short": 2}
    assert "name too long for the hostname" in place(tasks, cluster(long), NOW_MS).placements[0].reason


def test_service_spread_outranks_total_load() -> None:
    """Tasks of other services only break ties."""
    nodes = cluster(node("a"), node("b"))
    place([pending(f"other{n}", service="db") for n in range(2)], nodes, NOW_MS)
    running = pending("first")
    running.node_id, running.status.state = "a", task_states.RUNNING
    nodes.put_task(running, NOW_MS)
    assert where([pending("second")], nodes) == {"b": 1}


def test_a_preference_spreads_over_labels_before_nodes() -> None:
    """With three nodes in one zone and one in the other, half of the tasks go to each zone."""
    nodes = cluster(*(node(name, zone="east") for name in "abc"), node("d", zone="west"))
    tasks = [pending(str(number)) for number in range(6)]
    for task in tasks:
        task.spec.placement.preferences.add(spread_descriptor="node.labels.zone")
    assert where(tasks, nodes) == {"a": 1, "b": 1, "c": 1, "d": 3}


def test_unplaced_task_has_an_explanation() -> None:
    """The explanation lists each reason with its number of nodes."""
    paused, down = node("paused"), node("down")
    paused.spec.availability = NodeAvailability.NODE_AVAILABILITY_PAUSE
    down.status.state = NodeState.NODE_STATE_DOWN
    outcome = place([pending("big", memory_mib=4096)], cluster(node("a"), node("b"), paused, down), NOW_MS)
    expected = "no suitable node (insufficient memory on 2 nodes; not ready on 1 node; paused on 1 node)"
    assert outcome.placements[0].reason == expected
    assert outcome.filtered == {"resource": 2, "ready": 2}


def test_empty_cluster_is_explained() -> None:
    """A cluster without nodes has its own explanation."""
    assert (
        place([pending("a")], cluster(), NOW_MS).placements[0].reason == "no suitable node (the cluster has no nodes)"
    )


@pytest.mark.parametrize(
    ("constraint", "fits"),
    [
        ("node.labels.disk == SSD", True),
        ("node.labels.disk != ssd", False),
        ("node.labels.absent != x", True),
        ("node.labels.absent == x", False),
        ("node.role==worker", True),
        ("node.hostname == a", True),
        ("node.platform.arch == amd64", True),
        ("node.platform.arch != x86_64", False),
        ("engine.labels.gpu == none", False),
    ],
)
def test_constraints_compare_as_swarm_does(constraint: str, fits: bool) -> None:  # noqa: FBT001
    """Values are case-insensitive, a missing label is empty, and architecture aliases match."""
    task = pending("a")
    task.spec.placement.constraints.append(constraint)
    assert where([task], cluster(node("a", disk="ssd"))) == {"a" if fits else "": 1}


@pytest.mark.parametrize(
    ("offered", "reason"),
    [
        ("linux/riscv64/ linux/amd64/v2", ""),
        ("linux/386/", ""),
        ("linux/riscv64/ linux//", ""),
        ("linux/amd64/v3", "image is for linux/amd64/v3, not for linux/amd64/v2"),
        ("windows/amd64/ linux/arm/v7", "image is for windows/amd64, linux/arm/v7, not for linux/amd64"),
    ],
)
def test_a_node_must_run_one_platform_of_the_image(offered: str, reason: str) -> None:
    """The rules are those by which a node selects from an index."""
    only, task = node("a"), pending("1")
    only.description.platform.variant = "v2"
    for system, architecture, variant in (each.split("/") for each in offered.split()):
        task.spec.image_platforms.add(os=system, architecture=architecture, variant=variant)
    (placed,) = place([task], cluster(only), NOW_MS).placements
    assert f"({reason} on 1 node)" in placed.reason if reason else placed.node_id == "a"


def test_image_architecture_restricts_nodes() -> None:
    """A task whose image has one architecture runs only on that architecture, under either alias."""
    arm = node("a")
    arm.description.platform.architecture = "aarch64"
    task = pending("1")
    for architecture, entry in (("arm64", "a"), ("amd64", "b"), ("", "a"), ("riscv64", ""), ("386", "b"), ("arm", "a")):
        set_platforms(task.spec, of_architecture(architecture))
        assert where([task], cluster(arm, node("b", memory_mib=1))) == {entry: 1}


@pytest.mark.parametrize(
    "text", ["node.role", "node.role = manager", "role == x", "node.labels. == x", "node.role == king"]
)
def test_invalid_constraint_is_rejected(text: str) -> None:
    """A constraint that can never match is an error instead of a task that stays pending."""
    with pytest.raises(ConstraintSyntaxError):
        parse(text)


def test_host_ports_and_max_replicas_limit_a_node() -> None:
    """A node takes one task for a host port, and no more replicas than allowed."""
    tasks = [pending(str(number)) for number in range(3)]
    for task in tasks:
        task.endpoint.ports.append(PortConfig(target_port=80, published_port=80, mode=PublishMode.PUBLISH_MODE_HOST))
    assert where(tasks, cluster(node("a"), node("b"))) == {"a": 1, "b": 1, "": 1}
    limited = [pending(str(number)) for number in range(5)]
    for task in limited:
        task.spec.placement.max_replicas_per_node = 2
    placements = place(limited, cluster(node("a"), node("b")), NOW_MS).placements
    assert Counter(placement.node_id for placement in placements) == {"a": 2, "b": 2, "": 1}
    assert placements[-1].reason == "no suitable node (max replicas per node reached on 2 nodes)"


def test_faulty_node_ranks_last() -> None:
    """A node ranks last after five failures of a service revision within five minutes."""
    nodes = cluster(node("a"), node("b"))
    for number in range(5):
        failed = pending(f"failed{number}")
        failed.node_id, failed.status.state, failed.status.timestamp_unix_ms = "a", task_states.FAILED, NOW_MS - 1000
        nodes.put_task(failed, NOW_MS)
    assert where([pending(str(number)) for number in range(3)], nodes) == {"b": 3}
    assert where([pending("other", service="db")], nodes) == {"a": 1}


_TASKS = st.lists(st.tuples(st.sampled_from(["web", "db"]), st.integers(0, 600)), max_size=40)
_NODES = st.lists(st.integers(0, 2048), max_size=6)


@settings(deadline=None)
@given(_TASKS, _NODES)
def test_no_node_is_ever_overcommitted(requests: list[tuple[str, int]], memories: list[int]) -> None:
    """Reservations never exceed a node's memory, and every task gets either a node or a reason."""
    nodes = cluster(*(node(f"n{number}", memory_mib=mib) for number, mib in enumerate(memories)))
    tasks = [pending(f"t{n}", service=f"{name}{mib}", memory_mib=mib) for n, (name, mib) in enumerate(requests)]
    placements = place(tasks, nodes, NOW_MS).placements
    assert sorted(placement.task.id for placement in placements) == sorted(task.id for task in tasks)
    used: Counter[str] = Counter()
    for placement in placements:
        assert bool(placement.node_id) or placement.reason.startswith("no suitable node")
        used[placement.node_id] += placement.task.spec.resources.reservations.memory_bytes
    for number, mib in enumerate(memories):
        assert used[f"n{number}"] <= mib * MIB


@settings(deadline=None)
@given(
    st.lists(st.tuples(st.integers(0, 5), st.sampled_from([0, 1]), st.sampled_from([192, 512, 640, 704])), max_size=60)
)
def test_usage_depends_only_on_latest_versions(words: list[tuple[int, int, int]]) -> None:
    """Repeated and intermediate task versions do not affect a node's resource usage."""
    fed, last = cluster(node("n0"), node("n1")), {}
    for number, where_to, state in words:
        task = pending(f"t{number}", memory_mib=10)
        task.node_id, task.status.state = f"n{where_to}", state  # type: ignore[assignment]  # an enum's number
        last[task.id] = task
        fed.put_task(task, NOW_MS)
        fed.put_task(task, NOW_MS)
    new = cluster(node("n0"), node("n1"))
    for task in last.values():
        new.put_task(task, NOW_MS)
    for name, info in new.infos.items():
        assert fed.infos[name].memory_free_bytes == info.memory_free_bytes
        assert fed.infos[name].by_service == info.by_service
        assert fed.infos[name].total == info.total
