"""Valid stacks in which several values are extreme at once, so that their costs multiply."""

from collections.abc import Callable

from orch_proto import defaults
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, PUBLISH_MODE_HOST


def _add(stack: StackSpec, count: int, replicas: int) -> list[ServiceSpec]:
    """Adds services until the stack has `count`, and returns them."""
    for number in range(len(stack.services), count):
        service = stack.services.add()
        service.annotations.name, service.task.container.image = f"shop_{number:04}", f"web:{number}"
        service.mode.replicated.replicas = replicas
    return list(stack.services[2:])


def most_services(stack: StackSpec) -> None:
    for service in _add(stack, defaults.STACK_OBJECTS, 1):
        service.task.container.env.extend(f"V{number}=value" for number in range(50))


def chain_of_dependencies(stack: StackSpec) -> None:
    services = _add(stack, defaults.STACK_OBJECTS, 0)
    for service, other in zip(services, services[1:], strict=False):  # noqa: RUF007
        service.depends_on.add(service=other.annotations.name)


def most_values(stack: StackSpec) -> None:
    for service in _add(stack, 17, 1):
        for number in range(defaults.LIST_ENTRIES):
            service.task.container.hosts.add(hostname=f"h{number}", address="::1")


def most_bytes(stack: StackSpec) -> None:
    for service in _add(stack, 17, 1):
        service.task.container.env.extend(f"V{number}={'x' * 90}" for number in range(defaults.LIST_ENTRIES))


def most_ports(stack: StackSpec) -> None:
    for service in _add(stack, 3, 1):
        for number in range(defaults.SERVICE_PORTS - 2):
            service.endpoint.ports.add(target_port=80, published_port=10_000 + number, mode=PUBLISH_MODE_HOST)


def most_replicas(stack: StackSpec) -> None:
    _add(stack, 3, defaults.MAX_REPLICAS)


def most_replicas_on_a_network(stack: StackSpec) -> None:
    stack.networks.add().annotations.name = "shop_large"
    (service,) = _add(stack, 3, defaults.MAX_NETWORKED_TASKS)
    service.task.networks.add(target="shop_large")


def replicas_with_templates(stack: StackSpec) -> None:
    (service,) = _add(stack, 3, 250)
    service.task.container.hostname = "{{if .Task.ID}}{{end}}" * 11 + "web"
    service.task.placement.constraints.extend(f"node.labels.l{number} != a" for number in range(256))
    for number in range(20):
        source = f"shop_{number}{'{{if .Task.Slot}}{{end}}' * 9}"
        service.task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source=source, target=f"/{number}")


def replicas_on_many_networks(stack: StackSpec) -> None:
    (service,) = _add(stack, 3, 200)
    for number in range(32):
        stack.networks.add().annotations.name = f"shop_{number}"
        service.task.networks.add(target=f"shop_{number}", aliases=[f"a{alias}" for alias in range(20)])


LARGE_STACKS: tuple[Callable[[StackSpec], None], ...] = (
    most_services,
    chain_of_dependencies,
    most_values,
    most_bytes,
    most_ports,
    most_replicas,
    most_replicas_on_a_network,
    replicas_with_templates,
    replicas_on_many_networks,
)
