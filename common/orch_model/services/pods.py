"""Rules for pods: groups of services that share one network namespace. See docs/decisions/0089-pods.md.

A *sidecar* has ``network_mode: service:NAME``. The service that it names is its *target*, which is in the same stack.
The pod's *main service* is the member that has no target. It has the networks, ports, routes and replica count of the
pod, and its tasks (the *main tasks*) decide where the pod runs.

The target is usually the main service, and messages for users call it that. The two differ in a chain, where a sidecar
names another sidecar. A sidecar's task names the task of its target in `target_task_id`.
"""

from collections.abc import Iterator, Mapping
from typing import Final

from orch_model.services.modes import JOB_MODES
from orch_proto import defaults
from orch_proto.objects_pb2 import Revision, Service, Task
from orch_proto.specs_pb2 import ServiceSpec, TaskSpec

SERVICE_PREFIX: Final = "service:"
TOO_LARGE: Final = f"a pod has at most {defaults.POD_SERVICES} services: put some of them on a network instead"


def sidecar_target(task: TaskSpec) -> str:
    """Returns the full name of the service whose network namespace a sidecar joins, or "" if it is no sidecar."""
    mode = task.container.namespaces.network
    return mode.removeprefix(SERVICE_PREFIX) if mode.startswith(SERVICE_PREFIX) else ""


def keeps_sidecar_target(service: Service) -> bool:
    """Returns whether a service's latest and previous revisions join the same service's network, or none.

    Only then can a task of the previous revision take the place of a task of the latest.
    """
    return sidecar_target(service.spec.task) == sidecar_target(service.previous.spec.task)


def pod_revision(revision: Service | Revision) -> int:
    """Returns a revision's pod revision number, which the revisions of all members that run together share."""
    return revision.spec.task.pod_revision


def is_pod_release(service: Service) -> bool:
    """Returns whether a service's latest revision was released together with the other members of its pod.

    That is the case if its pod revision number differs from that of the previous revision.
    """
    return service.HasField("previous") and pod_revision(service) != pod_revision(service.previous)


def target_chain(spec: ServiceSpec, specs: Mapping[str, ServiceSpec]) -> list[str]:
    """Returns the chain of services whose network a sidecar joins, from its target up to the pod's main service.

    `specs` has the stack's services by name. The list of names ends early at a name that is missing from `specs`, at a
    name that closes a cycle, or once it is too long for a pod.
    """
    names: list[str] = []
    while len(names) < defaults.POD_SERVICES:
        name = sidecar_target(spec.task)
        if not name or name in names:
            break
        names.append(name)
        spec = specs.get(name, ServiceSpec())
    return names


def replacement_reason(task: Task) -> str:
    """Returns a message if a pod's main task is being replaced because a sidecar needs that, or else ""."""
    if not task.replaced_for:
        return ""
    return f"{task.replaced_for}, which is in its pod, needs a new revision or another node"


def sidecar_problems(spec: ServiceSpec) -> Iterator[tuple[str, str]]:
    """Yields (stack file key, error message) for each setting of a sidecar that sidecars may not have.

    Examples are ports and networks, which belong to the pod's main service.
    """
    if not (target := sidecar_target(spec.task)):
        return
    container = spec.task.container
    settings = {
        "networks": spec.task.networks,
        "ports": spec.endpoint.ports,
        "hostname": container.hostname,
        "domainname": container.domainname,
        "dns": container.dns.nameservers,
        "dns_search": container.dns.search,
        "dns_opt": container.dns.options,
        "extra_hosts": container.hosts,
        "sysctls": any(name.startswith("net.") for name in container.sysctls),
        "x-orch.routes": spec.endpoint.routes,
        "x-orch.canary": spec.HasField("canary"),
        "x-orch.autoscale": spec.HasField("autoscale"),
        "x-orch.listen_timeout": spec.HasField("listen_timeout_ms"),
        "x-orch.disconnect_grace": spec.task.disconnect_grace_ms,
        "deploy.placement.preferences": spec.task.placement.preferences,
        "deploy.placement.max_replicas_per_node": spec.task.placement.max_replicas_per_node,
    }
    for key in filter(settings.get, settings):
        yield key, f"it shares the network and the nodes of {target}, so it cannot have {key}: move that to {target}"
    if not _is_service(spec):
        advice = f"make it a replicated service, or put it on a network, where its traffic bypasses {target}"
        yield "network_mode", f"a job or a container cannot share the network of {target}: {advice}"


def sidecar_target_problem(spec: ServiceSpec, specs: Mapping[str, ServiceSpec]) -> str:
    """Returns why a sidecar cannot join the service that its ``network_mode`` names, or an empty string.

    `specs` has the stack's services by name.
    """
    name = sidecar_target(spec.task)
    if spec.annotations.name in target_chain(spec, specs):
        return "services cannot share each other's networks in a cycle: remove network_mode from one of them"
    if (target := specs.get(name)) is None:
        return f"{name} is not a service of the same stack: name one that is"
    if not _is_service(target):
        return f"{name} is a job or a container, whose network ends with it: name a service"
    if target.task.container.namespaces.network == "host":
        return f"{name} uses the node's network: write network_mode: host for both"
    if spec.mode.HasField("global") != target.mode.HasField("global"):
        return f"it has one task for each task of {name}, so it cannot have another mode: give both the same mode"
    is_narrower = not set(spec.task.placement.constraints) <= set(target.task.placement.constraints)
    is_stranded = is_narrower and spec.mode.HasField("global")
    return f"it runs on every node that {name} runs on: add its constraints to {name}" if is_stranded else ""


def count_problem(spec: ServiceSpec) -> str:
    """Returns the error message for a sidecar that asks for a different replica count than its target has."""
    target = sidecar_target(spec.task)
    return f"it has one task for each task of {target}, so it has no replica count of its own: scale {target} instead"


def _is_service(spec: ServiceSpec) -> bool:
    return spec.mode.WhichOneof("mode") not in JOB_MODES and not spec.task.HasField("standalone")
