"""Fills a store with a large, healthy cluster, without the cost of deploying it."""

import hashlib
from collections.abc import Iterator

from orch_manager.store.schema import StoreObject
from orch_manager.store.store import Store
from orch_model.labels import NAMESPACE_LABEL
from orch_proto import specs_pb2 as specs
from orch_proto.objects_pb2 import NODE_STATE_READY, Cluster, Node, Service, Stack, Task
from orch_proto.types_pb2 import TASK_STATE_RUNNING, TASK_STATE_SHUTDOWN

REPLICAS = 20


def id_of(name: str) -> str:
    """Returns the ID of the object with a name. That of a task is like ``team0_web0.1.0``."""
    return hashlib.sha256(name.encode()).hexdigest()[:25]


def objects(nodes: int, history: int) -> Iterator[StoreObject]:
    """Yields ten running tasks for each node, and `history` finished ones for each of them, in stacks of 100."""
    yield Cluster(id="cluster")
    for number in range(nodes):
        node = Node(id=id_of(f"node-{number}"), role=specs.NODE_ROLE_WORKER)
        node.description.hostname, node.status.state = f"node-{number}", NODE_STATE_READY
        node.spec.availability, node.certificate.certificate_pem = specs.NODE_AVAILABILITY_ACTIVE, b"x" * 700
        yield node
    for number in range(nodes // 2):
        stack = f"team{number // 5}"
        if number % 5 == 0:
            yield Stack(id=id_of(stack), annotations={"name": stack})
        name, labels = f"{stack}_web{number % 5}", {NAMESPACE_LABEL: stack}
        service = Service(id=id_of(name), stack_id=id_of(stack), spec={"annotations": {"name": name, "labels": labels}})
        service.spec.mode.replicated.replicas, service.spec.task.container.image = REPLICAS, "web:1"
        service.spec.task.container.env.extend(f"SETTING_{count:04}={'x' * 35}" for count in range(20))
        yield service
        for slot, age in ((slot, age) for slot in range(REPLICAS) for age in range(history + 1)):
            task = Task(id=id_of(f"{name}.{slot + 1}.{age}"), slot=slot + 1, spec=service.spec.task)
            task.service_id, task.service_name, task.stack_id = service.id, name, service.stack_id
            task.service_labels.update(labels)
            task.node_id = id_of(f"node-{(number * REPLICAS + slot) % nodes}")
            task.desired_state = task.status.state = TASK_STATE_SHUTDOWN if age else TASK_STATE_RUNNING
            yield task


async def fill(store: Store, nodes: int, history: int = 0) -> None:
    """Writes the `objects`. The number of nodes is a multiple of ten."""
    items = list(objects(nodes, history))
    for start in range(0, len(items), 100):
        await store.update(lambda tx, at=start: [tx.create(item) for item in items[at : at + 100]], reason="fill")
