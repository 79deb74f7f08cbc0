"""The leader's work grows linearly with ports and replicas. Work is counted in function calls, not in time."""

import cProfile
from collections.abc import Callable
from itertools import product

import pytest

from orch_manager.admission import validation
from orch_manager.admission.ports import PortCheck
from orch_manager.control_loops.allocator.ports import PortAllocations
from orch_manager.scheduling.nodes import NodeSet
from orch_manager.scheduling.placement import place
from orch_manager.stacks.dry_run import DryRun
from orch_manager.stacks.port_probes import ports_to_try
from orch_manager.state.volumes.copies import CURRENT
from orch_manager.store.tables import State
from orch_model.network.published_ports import PortIndex
from orch_proto.objects_pb2 import NODE_STATE_READY, Node, Service, Task, VolumeCopy
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, ServiceSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, PUBLISH_MODE_HOST, TASK_STATE_RUNNING, PortConfig


def publishing(first: int, count: int) -> ServiceSpec:
    spec = ServiceSpec()
    spec.annotations.name = f"s{first}"
    spec.endpoint.ports.extend(PortConfig(target_port=80, published_port=first + item) for item in range(count))
    return spec


def one_node(replicas: int = 0) -> NodeSet:
    node, nodes = Node(id="n"), NodeSet()
    node.status.state, node.spec.availability = NODE_STATE_READY, NODE_AVAILABILITY_ACTIVE
    copy = VolumeCopy(id="n/data", volume="data", node_id="n", state=CURRENT)
    copy.replicas.add(service_name="db", slots=range(1, replicas + 1))
    nodes.volumes.put_copy(copy)
    nodes.put_node(node)
    return nodes


def two_ranges(count: int) -> None:
    state = State()
    state.put(Service(id="a", spec=publishing(10000, count)))
    assert not ports_to_try(state, [publishing(10000, count)])
    PortCheck(state).check(publishing(20000, count), None, "deploy")


def many_services(count: int) -> None:
    state = State()
    for number in range(1, count):
        state.put(Service(id=str(number), spec=publishing(number, 1)))
    ports = PortCheck(state)
    for service in state.all(Service):
        ports.check(service.spec, Service(id=service.id), "deploy")


def many_addresses(count: int) -> None:
    spec = ServiceSpec()
    for number in range(count):
        spec.endpoint.ports.add(target_port=80, published_port=80, host_ip=f"2001:db8::{number}")
    assert not any("twice" in problem for problem in validation.service(spec))


def dynamic_ports(count: int) -> None:
    ports, _ = PortAllocations().allocate("a", [PortConfig(target_port=item + 1) for item in range(count)], [])
    assert len({port.published_port for port in ports}) == count


def host_ports(count: int) -> None:
    nodes = one_node()
    for first in (10000, 20000):
        task = Task(id=str(first))
        for number in range(count):
            task.endpoint.ports.add(published_port=first + number, mode=PUBLISH_MODE_HOST)
        assert place([task], nodes, 0).placements[0].node_id


def one_slot_at_a_time(count: int) -> None:
    nodes = one_node(replicas=count)
    for slot in range(count):
        task = Task(id=str(slot), service_name="db", slot=slot + 1)
        task.spec.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="data")
        assert place([task], nodes, 0).placements[0].node_id


def plan_of_pods(count: int) -> None:
    state, services = State(), [Service(id=name, spec_version=2) for name in ("vpn", "app")]
    state.put(one_node().infos["n"].node)
    services[1].spec.task.container.namespaces.network = "service:vpn"
    for service in services:
        service.spec.annotations.name, service.spec.mode.replicated.replicas = service.id, count
        service.spec.update.parallelism = 0
        state.put(service)
        for slot in range(1, count + 1):
            task = Task(id=f"{service.id}{slot}", service_id=service.id, slot=slot, node_id="n", spec_version=1)
            task.desired_state = task.status.state = TASK_STATE_RUNNING
            state.put(task)
    assert [plan.placed for plan in DryRun(state, [], ["vpn", "app"], 0).plans()] == [count, count]


@pytest.mark.slow
@pytest.mark.parametrize(
    "work", [two_ranges, many_services, many_addresses, dynamic_ports, host_ports, one_slot_at_a_time, plan_of_pods]
)
def test_work_is_linear(work: Callable[[int], None]) -> None:
    """Four times the input takes less than five times the calls."""

    def calls(count: int) -> int:
        with cProfile.Profile() as profile:
            work(count)
        return sum(entry.callcount for entry in profile.getstats())

    assert calls(400) < 5 * calls(100)


def test_ports_clash_where_their_addresses_may_overlap() -> None:
    """Wildcards cover their family, and an interface may have any address but those of another interface."""
    covers = {"": "abcdABCD", "0.0.0.0": "abAB", "::": "cdCD", "eth0": "abcd", "eth1": "ABCD"}
    covers |= {"192.0.2.1": "aA", "192.0.2.2": "bB", "2001:db8::1": "cC", "2001:db8::2": "dD"}
    for item, other in product(covers, repeat=2):
        index = PortIndex()
        index.add((item, 1, 80), "a")
        assert any(index.clashes((other, 1, 80))) == bool(set(covers[item]) & set(covers[other])), (item, other)
        assert not any(index.clashes((other, 2, 80)))
        index.discard((item, 1, 80), "a")
        assert not any(index.clashes((other, 1, 80)))


def test_a_new_dynamic_port_avoids_those_that_are_kept() -> None:
    """A port added in front of an existing dynamic port does not get the same number."""
    book, old = PortAllocations(), PortConfig(target_port=80)
    current, _ = book.allocate("a", [old], [])
    (added, retained), _ = book.allocate("a", [PortConfig(target_port=81), old], current)
    assert added.published_port != retained.published_port == current[0].published_port
