"""Random stacks, changes and faults for a simulated cluster."""

import random
from itertools import pairwise

from orch_manager.store.transaction import Transaction
from orch_proto.objects_pb2 import Node, Service
from orch_proto.specs_pb2 import NodeAvailability, StackSpec
from orch_proto.types_pb2 import UpdateOrder
from support.simulation.cluster import SimulatedCluster, service, stack


def random_stack(rng: random.Random) -> StackSpec:
    """Returns a random stack of one to three services."""
    services = []
    for name in rng.sample(("web", "db", "worker", "watcher"), rng.randint(1, 3)):
        spec = service(name, rng.randint(0, 6), memory_mib=rng.choice((0, 0, 16, 64)))
        if name == "watcher":
            getattr(spec.mode, "global").SetInParent()
        spec.task.container.env.append(f"VERSION={rng.randint(1, 3)}")
        if rng.random() < 0.3:
            spec.update.order = UpdateOrder.UPDATE_ORDER_START_FIRST
            # The old and new tasks may not fit together. Such an update would stall, as in Swarm.
            spec.task.resources.Clear()
        if rng.random() < 0.5:
            spec.endpoint.ports.add(target_port=80, protocol=1, mode=1, published_port=rng.choice((0, 8000)))
        services.append(spec)
    for first, second in pairwise(services):
        if rng.random() < 0.4:
            second.depends_on.add(
                service=first.annotations.name,
                condition=rng.choice((1, 2)),  # type: ignore[arg-type]  # started, healthy
                required=True,
                restart=rng.random() < 0.3,
            )
    spec = stack(*services)
    if rng.random() < 0.5:
        config = spec.configs.add(data=bytes([rng.randint(0, 3)]))
        config.annotations.name = "shop_settings"
        services[0].task.container.configs.add(config_name="shop_settings")
        spec.services[0].CopyFrom(services[0])
    return spec


async def set_drained(cluster: SimulatedCluster, *, drained: bool) -> None:
    """Drains the first node, or makes it active."""
    desired = NodeAvailability.NODE_AVAILABILITY_DRAIN if drained else NodeAvailability.NODE_AVAILABILITY_ACTIVE

    def write(transaction: Transaction) -> None:
        node = transaction.edit(Node, "node0")
        node.spec.availability = desired
        transaction.update(node)

    await cluster.store.update(write, reason="drain")


async def random_event(cluster: SimulatedCluster, rng: random.Random) -> None:
    """Applies one random user action or fault."""
    what = rng.choice(("apply", "apply", "scale", "scale", "remove", "away", "away", "back", "restart", "drain"))
    agent = rng.choice(cluster.agents)
    if what == "apply":
        await cluster.apply(random_stack(rng))
    elif what == "scale":
        services = cluster.store.all(Service)
        if services:
            await cluster.scale(rng.choice(services).id, rng.randint(0, 8))
    elif what == "remove" and rng.random() < 0.4:
        await cluster.remove("shop")
    elif what == "away":
        agent.connected = False
    elif what == "back":
        agent.connected = True
    elif what == "restart":
        await cluster.stop()
        await cluster.start()
    elif what == "drain":
        await set_drained(cluster, drained=rng.random() < 0.5)
