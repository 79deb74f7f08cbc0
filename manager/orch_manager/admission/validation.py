"""Validates specs without consulting the cluster state, and yields the problems found.

The interceptor has already checked lengths and ranges (`orch_model.request_limits`). The rules follow Swarm where it
has any (SwarmKit: manager/controlapi/service.go, secret.go, network.go).
"""

import graphlib
import ipaddress
import posixpath
import re
from collections.abc import Iterable, Iterator
from typing import Any, Final

from orch_manager.admission import network_drivers
from orch_manager.admission.hostnames import SAMPLE_NODE, sample_task
from orch_manager.ipam.addresses import AllocationError, check_subnet
from orch_model.access.paths import path_problems
from orch_model.access.task_access import API_ROLES, socket_access
from orch_model.generic_resources import reservation_problems
from orch_model.ingress.rules import invalid_route_reason, mismatches
from orch_model.ingress.syntax import route_name
from orch_model.labels import NAMESPACE_LABEL
from orch_model.limits import STACK_LABEL, STACK_NAME, spec_size_problems, stack_size_problems
from orch_model.network.host_routes import Subnet
from orch_model.network.published_ports import ClusterPorts, PortIndex, host_port_of, is_interface_name
from orch_model.nodes import NODE_ATTRIBUTES
from orch_model.service_names import service_name_problem
from orch_model.services.constraints import ConstraintSyntaxError, parse, preference_problem
from orch_model.services.container_settings import SECRETS_DIRECTORY, setting_problems
from orch_model.services.modes import JOB_MODES, most_tasks
from orch_model.services.pods import sidecar_problems, sidecar_target
from orch_model.services.schedules import schedule_problems
from orch_model.templates.files import template_problem
from orch_model.templates.placeholders import first_unknown_placeholder, inserted_label_bytes, placeholder_length
from orch_model.volumes.drivers import REDACTED
from orch_model.volumes.policies import is_record_name, policy_problems
from orch_model.x_orch_settings import old_labels
from orch_proto import defaults
from orch_proto.specs_pb2 import (
    ConfigSpec,
    ContainerSpec,
    NetworkSpec,
    SecretSpec,
    ServiceSpec,
    StackSpec,
    TaskSpec,
    VolumeSpec,
)
from orch_proto.types_pb2 import (
    EndpointMode,
    EndpointSpec,
    HealthConfig,
    IpamPool,
    MountType,
    PortProtocol,
    PublishMode,
)

#: An iterator of validation problems, each a sentence without a full stop.
type Problems = Iterator[str]
#: Callers stop after this many problems. A hostile spec can have millions, and finding them would stall the leader.
MAX_PROBLEMS: Final = 50

_OBJECT_NAME: Final = re.compile(r"[a-zA-Z0-9](?:[a-zA-Z0-9._-]*[a-zA-Z0-9])?")
_CONTAINER_NAME: Final = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9._-]*")
_HEALTH_FORMS: Final = ("NONE", "CMD", "CMD-SHELL")


def stack(spec: StackSpec) -> Problems:
    """Yields the problems with a stack, each prefixed with the affected object."""
    if not STACK_NAME.fullmatch(spec.name) or len(spec.name) > defaults.STACK_NAME_LENGTH:
        yield (
            f"'{spec.name}' is not a valid stack name: use up to {defaults.STACK_NAME_LENGTH} lower-case "
            "letters, digits, _ and -, starting with a letter or digit"
        )
    yield from stack_size_problems(spec)
    if (routes := sum(len(item.endpoint.routes) for item in spec.services)) > defaults.STACK_ROUTES:
        yield f"the services have {routes} routes in total and the limit is {defaults.STACK_ROUTES}: split the stack"
        return
    if problem := _redirect_total_problem(spec.services):
        yield problem
        return
    kept = set(spec.kept_secrets)
    parts: tuple[tuple[str, Any, Any], ...] = (
        ("service", spec.services, lambda item: service(item, spec.name)),
        ("network", spec.networks, network),
        ("secret", spec.secrets, lambda item: secret(item, needs_content=item.annotations.name not in kept)),
        ("config", spec.configs, config),
        ("volume", spec.volumes, volume),
    )
    for label, items, check in parts:
        names = [item.annotations.name for item in items]
        yield from (f"{label} {name} is defined twice" for name in _duplicates(names))
        for item in items:
            problems = [*spec_size_problems(item)] or check(item)
            yield from (f"{label} {item.annotations.name}: {problem}" for problem in problems)
    if any(item.task.HasField("standalone") for item in spec.services):
        yield "a stack cannot contain standalone containers"
    if len(spec.services) > 1:
        yield from _task_totals(spec.services)
    if (ports := sum(len(item.endpoint.ports) for item in spec.services)) > defaults.SERVICE_PORTS:
        yield f"the services have {ports} ports in total and the limit is {defaults.SERVICE_PORTS}"
    yield from _port_conflicts(spec.services)
    yield from _dependencies(spec)


def _duplicates[Value](values: Iterable[Value]) -> list[Value]:
    seen: set[Value] = set()
    repeated = []
    for value in values:
        if value in seen:
            repeated.append(value)
        seen.add(value)
    return repeated


def service(spec: ServiceSpec, stack_name: str = "") -> Problems:
    """Yields the problems with a service spec.

    If `stack_name` is empty, the service's stack is taken from its namespace label.
    """
    name = spec.annotations.name
    if spec.task.HasField("standalone"):
        if not _CONTAINER_NAME.fullmatch(name) or len(name) > defaults.CONTAINER_NAME_LENGTH:
            yield (
                f"'{name}' is not a valid container name: use up to {defaults.CONTAINER_NAME_LENGTH} letters, digits, "
                "dots, - and _, starting with a letter or digit"
            )
    elif problem := service_name_problem(name, stack_name or spec.annotations.labels.get(NAMESPACE_LABEL, "")):
        why, advice = problem
        yield f"'{name}' is not a valid service name, because {why}: {advice}"
    mode = spec.mode.WhichOneof("mode") or "replicated"
    if mode in JOB_MODES and spec.HasField("update"):
        yield "a job cannot have an update_config, because every update starts a new run: remove it"
    elif mode in ("global", "global_job") and spec.task.placement.max_replicas_per_node:
        yield "max_replicas_per_node is for replicated services: a global one has one task per node"
    if spec.task.HasField("standalone") and spec.mode.replicated.replicas != 1:
        yield "a standalone container has exactly one replica: create a service instead"
    yield from _task_totals([spec])
    if (spec.task.networks or spec.endpoint.ports) and most_tasks(spec) > defaults.MAX_NETWORKED_TASKS:
        yield f"a service with networks or ports can run at most {defaults.MAX_NETWORKED_TASKS} tasks: split it"
    for port in spec.endpoint.ports:
        has_range = port.range_first or port.range_last
        is_valid = spec.task.HasField("standalone") and 0 < port.range_first <= port.range_last
        if has_range and not is_valid:
            yield f"{port.range_first}-{port.range_last} is not a valid range of ports for a standalone container"
    yield from (f"the label {old.name} is not valid: {old.problem}" for old in old_labels(spec))
    yield from _endpoint(spec.endpoint)
    if too_many := _redirect_total_problem([spec]):
        yield too_many
    else:
        yield from filter(None, map(invalid_route_reason, spec.endpoint.routes))
    yield from (f"{name} is routed twice" for name in _duplicates(map(route_name, spec.endpoint.routes)))
    yield from (problem for _, problem in mismatches(spec))
    yield from (problem for _, problem in sidecar_problems(spec))
    yield from (problem for _, problem in schedule_problems(spec))
    yield from _task(spec.task)
    yield from _placeholders(spec)


def _redirect_total_problem(specs: Iterable[ServiceSpec]) -> str:
    total = sum(len(route.redirects) for spec in specs for route in spec.endpoint.routes)
    if total <= defaults.STACK_REDIRECTS:
        return ""
    return f"the routes have {total} redirects and the limit is {defaults.STACK_REDIRECTS}: use prefixes such as /old/*"


def _placeholders(spec: ServiceSpec) -> Problems:
    """Yields the problems with a service's template placeholders, and with the paths that they expand to.

    The templates are expanded only once the size of the result is known to be within the limits.
    """
    limit = defaults.SERVICE_PLACEHOLDER_LENGTH
    if inserted_label_bytes(spec) > defaults.TEMPLATE_INSERTED_BYTES:
        yield f"templates may insert more than {defaults.TEMPLATE_INSERTED_BYTES} bytes: shorten the longest label"
    elif (length := placeholder_length(spec)) > limit:
        yield f"its placeholders have {length} characters and the limit is {limit}: use a templated config"
    else:
        task = sample_task(spec)
        for driver in (mount.volume.driver for mount in task.spec.container.mounts):
            # `restore_passwords` decides later whether a redacted password can be restored, so it is ignored here.
            if "o" in driver.options:
                driver.options["o"] = driver.options["o"].replace(REDACTED, "")
        yield from path_problems(task, SAMPLE_NODE)


def _task_totals(services: Iterable[ServiceSpec]) -> Problems:
    """Yields a problem if services would have too many tasks, or their tasks' specs would be too large in total.

    Each task has a copy of its service's spec, so this limits the managers' memory use, also in a dry run.
    """
    counts = [(item.mode.replicated_job.total_completions or most_tasks(item), item) for item in services]
    if (total := sum(count for count, _ in counts)) > defaults.STACK_TASKS:
        yield f"the services have {total} replicas in total and the limit is {defaults.STACK_TASKS}: split the stack"
    elif (size_bytes := sum(count * item.ByteSize() for count, item in counts)) > defaults.TASK_COPIES_BYTES:
        yield (
            f"the {total} tasks would have {size_bytes // defaults.MIB} MiB of specifications and the limit is "
            f"{defaults.TASK_COPIES_BYTES // defaults.MIB} MiB: move large values into configs"
        )


def _endpoint(endpoint: EndpointSpec) -> Problems:
    seen = PortIndex()
    for port in endpoint.ports:
        if not port.target_port:
            yield "target port 0 must be between 1 and 65535"
        if endpoint.mode == EndpointMode.ENDPOINT_MODE_DNSRR and port.mode != PublishMode.PUBLISH_MODE_HOST:
            yield f"port {port.published_port}: endpoint mode dnsrr cannot publish in ingress mode: use mode host"
        if port.host_ip and not (is_interface_name(port.host_ip) or _is_address(port.host_ip)):
            yield f"port {port.published_port}: '{port.host_ip}' is neither an address nor the name of an interface"
        if port.published_port and any(seen.clashes(host_port_of(port))):
            yield f"port {port.published_port} is published twice"
        seen.add(host_port_of(port), "this service")
    if endpoint.proxy_protocol:
        yield from _proxy_protocol(endpoint)


def _proxy_protocol(endpoint: EndpointSpec) -> Problems:
    tcp = [port for port in endpoint.ports if port.protocol in (0, PortProtocol.PORT_PROTOCOL_TCP)]
    if not tcp:
        yield "x-orch.proxy_protocol requires a published TCP port: remove it"
    for port in tcp:
        if port.mode == PublishMode.PUBLISH_MODE_HOST:
            yield (
                f"port {port.published_port or port.target_port} in mode host keeps the client's address and "
                "cannot use x-orch.proxy_protocol: remove one of them"
            )


def _is_address(text: str, version: int = 0) -> bool:
    """Returns whether the text is a canonical IP address without a zone, optionally of a specific version."""
    try:
        address = ipaddress.ip_address(text)
    except ValueError:
        return False
    return str(address) == text and "%" not in text and version in (0, address.version)


def _task(task: TaskSpec) -> Problems:
    yield from _container(task.container)
    yield from setting_problems(task)
    for text in task.placement.constraints:
        try:
            parse(text)
        except ConstraintSyntaxError as error:
            yield f"placement constraint {error}"
    for descriptor in (preference.spread_descriptor for preference in task.placement.preferences):
        # Swarm accepts and ignores other descriptors, and its clients rely on that. Admission warns about them.
        if descriptor.startswith(NODE_ATTRIBUTES) and (reason := preference_problem(descriptor)):
            yield f"placement preference {reason}"
    yield from reservation_problems(task.resources.reservations.generic)
    yield from (f"network {name} is attached twice" for name in _duplicates(item.target for item in task.networks))
    for attachment in task.networks:
        for text, version in ((attachment.ipv4_address, 4), (attachment.ipv6_address, 6)):
            if text and not _is_address(text, version):
                yield f"network {attachment.target}: '{text}' is not a valid IPv{version} address"


def _docker_api(container: ContainerSpec) -> Problems:
    if (access := socket_access(container)) is None:
        return
    if access.role not in API_ROLES:
        yield f"docker_api must be read, deploy or admin, not '{access.role}'"
    if access.team and not STACK_LABEL.fullmatch(access.team):
        yield "docker_api_team must be the name of a team"
    if access.team and access.role == "admin":
        yield "docker_api_team can limit only the roles read and deploy"


def _container(container: ContainerSpec) -> Problems:
    if not container.image:
        yield "an image is required"
    yield from _health(container.healthcheck)
    yield from _docker_api(container)
    for entry in container.env:
        if not entry or entry.startswith("="):
            yield f"environment: '{entry.partition('=')[0]}' is not a valid variable name"
    paths = (path for mount in container.mounts for path in (mount.source, mount.target))
    for unknown in filter(None, map(first_unknown_placeholder, (container.hostname, *container.env, *paths))):
        yield f"{unknown[:60]} is not a valid placeholder"
    targets = [posixpath.normpath(mount.target) for mount in container.mounts]
    for mount in container.mounts:
        if mount.type == MountType.MOUNT_TYPE_IMAGE and not mount.source:
            yield f"the image mount at {mount.target} names no image"
    yield from (f"two mounts have the target {target}" for target in dict.fromkeys(_duplicates(targets)))
    files = [posixpath.join(SECRETS_DIRECTORY, item.file.path or item.secret_name) for item in container.secrets]
    files += [posixpath.join("/", item.file.path or item.config_name) for item in container.configs]
    yield from (f"two secrets or configs have the target {target}" for target in dict.fromkeys(_duplicates(files)))


def _health(health: HealthConfig) -> Problems:
    if health.test and health.test[0] not in _HEALTH_FORMS:
        yield f"healthcheck test starts with '{health.test[0]}': use one of {', '.join(_HEALTH_FORMS)}"
    if len(health.test) == 1 and health.test[0] != "NONE":
        yield f"healthcheck test {health.test[0]} requires a command"


def network(spec: NetworkSpec) -> Problems:
    """Yields the problems with a network."""
    yield from _object_name(spec.annotations.name, "network", defaults.SECRET_NAME_LENGTH)
    yield from network_drivers.problems(spec)
    has = {4: not spec.disable_ipv4, 6: spec.enable_ipv6}
    if not any(has.values()):
        yield "it has neither IPv4 nor IPv6: enable at least one"
    if spec.enable_ipv6 and spec.disable_ipv6:
        yield "IPv6 is both enabled and disabled: choose one"
    if has[6] and 0 < spec.mtu < defaults.NETWORK_MTU_MIN_IPV6:
        yield f"mtu is {spec.mtu}, but must be at least {defaults.NETWORK_MTU_MIN_IPV6} with IPv6"
    versions = []
    for pool in spec.ipam.pools:
        if not pool.subnet:
            if pool.ByteSize():
                yield "a gateway, ip_range or auxiliary address needs a subnet"
            continue
        try:
            subnet = check_subnet(pool.subnet, ())
        except AllocationError as error:
            yield str(error)
            continue
        versions.append(subnet.version)
        if not has[subnet.version]:
            yield f"subnet {subnet} requires IPv{subnet.version}, which the network does not have"
        yield from _pool(subnet, pool)
    yield from (f"more than one IPv{version} subnet is not supported" for version in _duplicates(versions))


def _pool(subnet: Subnet, pool: IpamPool) -> Problems:
    for text in (*filter(None, [pool.gateway]), *pool.auxiliary_addresses.values()):
        if not _is_address(text, subnet.version) or ipaddress.ip_address(text) not in subnet:
            yield f"'{text}' is not an address in {subnet}"
    if pool.ip_range:
        try:
            part = ipaddress.ip_network(pool.ip_range)
        except ValueError as error:
            yield f"'{pool.ip_range}' is not a valid address range ({error})"
            return
        if part.version != subnet.version or not part.subnet_of(subnet):  # type: ignore[arg-type]  # the versions match
            yield f"ip_range {part} is not in {subnet}"


def _object_name(name: str, label: str, limit: int) -> Problems:
    if not _OBJECT_NAME.fullmatch(name) or len(name) > limit:
        yield (
            f"'{name}' is not a valid {label} name: use up to {limit} letters, digits and . - _, starting and "
            "ending with a letter or digit"
        )


def secret(spec: SecretSpec, *, needs_content: bool = True) -> Problems:
    """Yields the problems with a secret."""
    yield from _object_name(spec.annotations.name, "secret", defaults.SECRET_NAME_LENGTH)
    if needs_content and not spec.data:
        yield "it has no content"
    yield from _template(spec)
    if spec.registry:
        yield ("a secret cannot contain a registry login: use orch login, or --with-registry-auth")


def _template(spec: SecretSpec | ConfigSpec) -> Problems:
    if spec.templated and (problem := template_problem(spec.data)):
        yield f"{spec.annotations.name}: {problem}"


def config(spec: ConfigSpec) -> Problems:
    """Yields the problems with a config."""
    yield from _object_name(spec.annotations.name, "config", defaults.SECRET_NAME_LENGTH)
    yield from _template(spec)


def volume(spec: VolumeSpec) -> Problems:
    """Yields the problems with a volume."""
    name = spec.annotations.name
    for policy, _, problem in policy_problems(spec):
        yield f"{policy.name}: {problem}"
    if not is_record_name(name):
        yield f"'{name}' is not a valid volume name: use up to 255 letters, digits and . - _, a letter or digit first"


def _port_conflicts(services: Iterable[ServiceSpec]) -> Problems:
    """Yields a problem for each port that two services of a stack publish, unless both use host mode."""
    seen = ClusterPorts()
    for spec in services:
        for port in spec.endpoint.ports:
            if first := seen.owner_of(port):
                yield f"services {first} and {spec.annotations.name} both publish port {port.published_port}"
        seen.add(spec.endpoint.ports, spec.annotations.name)


def _dependencies(spec: StackSpec) -> Problems:
    names = {item.annotations.name for item in spec.services}
    edges = {item.annotations.name: [needed.service for needed in item.depends_on] for item in spec.services}
    for name, needed in edges.items():
        yield from (
            f"service {name} depends on {other}, which is not in the stack" for other in needed if other not in names
        )
    for item in spec.services:
        if target := sidecar_target(item.task):
            edges[item.annotations.name].append(target)
    try:
        graphlib.TopologicalSorter(edges).prepare()
    except graphlib.CycleError as error:
        yield f"services have a dependency cycle: {' -> '.join(reversed(error.args[1]))}"
