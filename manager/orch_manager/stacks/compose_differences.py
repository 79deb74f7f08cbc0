"""Names the ways in which a stack differs from Docker Compose because it runs on a cluster.

They do not depend on what a deploy changes, so only a plan lists them. tests/e2e/compose/ observes each one.
"""

import re
from collections.abc import Iterable, Iterator

from orch_model.labels import SHIPPED_LABEL
from orch_proto.control_pb2 import ObjectChange
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_proto.types_pb2 import ENDPOINT_MODE_DNSRR, OBJECT_KIND_SERVICE, PUBLISH_MODE_HOST


def note_cluster_differences(changes: Iterable[ObjectChange], stack: StackSpec, node_count: int) -> None:
    """Adds to `compose_differences` of the changes that are about the stack's services."""
    services = {service.annotations.name: service for service in stack.services}
    shipped = {secret.annotations.name for secret in stack.secrets if SHIPPED_LABEL in secret.annotations.labels}
    container_names = _container_names_in_use(stack)
    for change in changes:
        if change.kind != OBJECT_KIND_SERVICE or change.name not in services:
            continue
        service = services[change.name]
        change.compose_differences.extend(_file_differences(service, shipped))
        change.compose_differences.extend(_network_differences(service, node_count))
        key = change.name.removeprefix(f"{stack.name}_")
        for name, number in container_names.get(key, {}).items():
            change.compose_differences.append(f"The container name {name} does not resolve. Use {number}.{key}.")


def _file_differences(service: ServiceSpec, shipped: set[str]) -> Iterator[str]:
    container = service.task.container
    if not container.read_only_root:
        yield "A restart or a reboot creates a new container, so files outside volumes are lost."
    files = [secret.file for secret in container.secrets if secret.secret_name not in shipped]
    files += [config.file for config in container.configs]
    if any(not file.uid and not file.HasField("mode") for file in files):
        yield "Secrets and configs belong to root and have mode 0444. To change that, set their `uid` and `mode`."


def _network_differences(service: ServiceSpec, node_count: int) -> Iterator[str]:
    endpoint = service.endpoint
    if service.mode.replicated.replicas > 1 and service.task.networks and endpoint.mode != ENDPOINT_MODE_DNSRR:
        yield (
            "Its name resolves to one virtual IP, which balances the connections. "
            f"For the address of each replica, look up tasks.{service.annotations.name}."
        )
    if len(service.task.networks) > 1:
        yield "Its names resolve to an address on each network that a caller shares with it, not only on the first."
    has_ingress_port = any(port.mode != PUBLISH_MODE_HOST and port.host_ip != "127.0.0.1" for port in endpoint.ports)
    if has_ingress_port and node_count > 1 and not service.mode.HasField("global") and not endpoint.proxy_protocol:
        yield (
            "Every node publishes its ports, and a node without one of its tasks hides the client's address. "
            "With `mode: host`, a port is published only where a task runs."
        )


def _container_names_in_use(stack: StackSpec) -> dict[str, dict[str, str]]:
    """Finds names such as ``shop-db-1`` in variables, commands, secrets and configs.

    Returns:
        The replica's number by the container name, for each service key.
    """
    contents = [secret.data for secret in stack.secrets] + [config.data for config in stack.configs]
    texts = [content.decode(errors="replace") for content in contents]
    aliases = set()
    for service in stack.services:
        texts += [*service.task.container.env, *service.task.container.args]
        aliases |= {alias for network in service.task.networks for alias in network.aliases}
    pattern = re.compile(rf"(?<![\w-]){re.escape(stack.name)}-([\w-]{{1,63}})-(\d+)(?![\w-])")
    names: dict[str, dict[str, str]] = {}
    for match in pattern.finditer("\n".join(texts)):
        if match[0] not in aliases:
            names.setdefault(match[1], {})[match[0]] = match[2]
    return names
