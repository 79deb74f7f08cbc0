"""The services and tasks that `orch network inspect` lists."""

from orch_cli.output.networks import members
from orch_proto.objects_pb2 import Service, Task
from orch_proto.types_pb2 import TaskState


def service(name: str, **addresses: str) -> Service:
    created = Service(id=name)
    created.spec.annotations.name = name
    for network_id, address in addresses.items():
        created.endpoint.virtual_ips.add(network_id=network_id, address=address)
    return created


def task(name: str, slot: int, state: TaskState.ValueType = TaskState.TASK_STATE_RUNNING, **addresses: str) -> Task:
    created = Task(id=f"{name}{slot}", service_id=name, service_name=name, slot=slot, node_id="n1")
    created.status.state = state
    for network_id, address in addresses.items():
        created.networks.add(network_id=network_id, addresses=[address])
    return created


def test_network_lists_its_members() -> None:
    """Services and live tasks are listed with their addresses on this network only."""
    services = [service("web", front="10.0.1.2", back="10.0.2.2"), service("db", back="10.0.2.3"), service("log")]
    tasks = [
        task("web", 10, front="10.0.1.4/24"),
        task("web", 2, front="10.0.1.3/24", back="10.0.2.4/24"),
        task("web", 1, TaskState.TASK_STATE_FAILED, front="10.0.1.3/24"),
        task("log", 1, front="10.0.1.9/24"),
        task("db", 1, back="10.0.2.5/24"),
    ]
    log, web = members("front", services, tasks, {"n1": "node-1"})
    assert log["virtual_ips"] == []
    assert web == {
        "name": "web",
        "virtual_ips": ["10.0.1.2"],
        "tasks": [
            {"name": "web.2", "id": "web2", "node": "node-1", "addresses": ["10.0.1.3/24"]},
            {"name": "web.10", "id": "web10", "node": "node-1", "addresses": ["10.0.1.4/24"]},
        ],
    }
