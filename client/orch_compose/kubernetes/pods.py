"""Translates a service and its sidecars into a Kubernetes pod template."""

from collections.abc import Sequence
from typing import Final

from orch_compose.kubernetes.containers import container_of
from orch_compose.kubernetes.networking import add_ingress, add_names, add_ports
from orch_compose.kubernetes.storage import mounts_of
from orch_compose.kubernetes.translation import (
    LABEL_KEY,
    LABEL_VALUE,
    LARGEST_ID,
    Table,
    Translation,
    compact,
    dns_label,
    seconds,
    take,
    take_annotations,
)
from orch_model.images.platforms import normal_architecture
from orch_model.services import constraints
from orch_model.services.container_settings import HOST_GATEWAY
from orch_model.services.pods import sidecar_target
from orch_proto import defaults
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec

_NODE_LABELS: Final = {
    "node.hostname": "kubernetes.io/hostname",
    "node.platform.os": "kubernetes.io/os",
    "node.platform.arch": "kubernetes.io/arch",
}


def pod_of(out: Translation, members: Sequence[ServiceSpec], *, is_global: bool) -> Table:
    """Returns the pod template for a main service and its sidecars, and adds the objects that the pod needs to `out`.

    `members` starts with the main service, and each sidecar must come after its target, the service whose network
    namespace it joins. A target becomes an init container that keeps running (``restartPolicy: Always``), so that it
    starts before its sidecars and stops after them.
    """
    main = members[0]
    volumes: list[Table] = []
    init_containers = []
    containers = []
    annotations: Table = {}
    stop_ms = 0
    targets = {sidecar_target(spec.task) for spec in members}
    for sidecar in members[1:]:
        take(sidecar.task.container.namespaces, "network")
        take(sidecar, "mode")  # A sidecar has the mode of its main service.
    selector = {"app.kubernetes.io/name": out.name("service", main.annotations.name)}
    add_names(out, members, selector)
    for spec in members:
        own = spec.task.container
        # Kubernetes counts the stop delay (a preStop sleep) as part of the grace period, so the two are added.
        stop_ms = max(stop_ms, take(own, "stop_grace_ms", defaults.STOP_GRACE_MS) + own.stop_delay_ms)
        annotations |= take_annotations(own) | take_annotations(own, "oci_annotations")
        mounts = mounts_of(out, spec, volumes, is_global=is_global)
        container = container_of(out, spec) | compact(volumeMounts=mounts)
        if spec.annotations.name in targets:
            init_containers.append(container | {"restartPolicy": "Always"})
        else:
            containers.append(container)
    # The ports go on a regular container, because Kubernetes ignores the host ports of an init container.
    containers[0] |= compact(ports=add_ports(out, main, selector))
    add_ingress(out, main, selector)
    if main.task.container.sysctls:
        out.note(main.annotations.name, "a kubelet refuses most sysctls unless it lists them in allowedUnsafeSysctls")
    pod = compact(
        initContainers=init_containers,
        containers=containers,
        volumes=volumes,
        terminationGracePeriodSeconds=seconds(stop_ms),
        # Service links inject variables such as DB_PORT=tcp://…, which break many images. The service account token
        # would be mounted below /run/secrets.
        enableServiceLinks=False,
        automountServiceAccountToken=False,
        **_settings(main.task.container),
        affinity=_affinity(out, members),
    )
    return {"metadata": compact(labels=selector, annotations=annotations), "spec": pod}


def _settings(container: ContainerSpec) -> Table:
    modes = container.namespaces
    shared = {}
    for key, field in (("hostNetwork", "network"), ("hostPID", "pid"), ("hostIPC", "ipc")):
        mode = getattr(modes, field)
        if mode in ("host", "private"):
            take(modes, field)
        if mode == "host":
            shared[key] = True
    # Kubernetes accepts only numeric group IDs. Other groups stay in the spec, and so are reported as left out.
    groups = [int(group) for group in container.groups if group.isdecimal() and int(group) <= LARGEST_ID]
    container.groups[:] = [group for group in container.groups if not (group.isdecimal() and int(group) in groups)]
    hosts = [item for item in container.hosts if item.address != HOST_GATEWAY]
    # Kubernetes refuses sysctls for a network or IPC namespace that the pod shares with the node.
    names = [
        name for name in container.sysctls if not shared.get("hostNetwork" if name.startswith("net.") else "hostIPC")
    ]
    sysctls = [{"name": name, "value": container.sysctls.pop(name)} for name in sorted(names)]
    return compact(
        **shared,
        dnsPolicy="ClusterFirstWithHostNet" if shared.get("hostNetwork") else None,
        hostname=take(container, "hostname") if container.hostname == dns_label(container.hostname) else None,
        hostAliases=[{"ip": take(item, "address"), "hostnames": [take(item, "hostname").lower()]} for item in hosts],
        securityContext=compact(supplementalGroups=groups, sysctls=sysctls),
    )


def _affinity(out: Translation, members: Sequence[ServiceSpec]) -> Table:
    terms = []
    for spec in members:
        for rule in map(constraints.parse, take(spec.task.placement, "constraints")):
            label = rule.key.removeprefix("node.labels.") if rule.key.startswith("node.labels.") else ""
            key = _NODE_LABELS.get(rule.key, label)
            value = normal_architecture(rule.value) if rule.key == "node.platform.arch" else rule.value
            if LABEL_KEY.fullmatch(key) and LABEL_VALUE.fullmatch(value):
                terms.append({"key": key, "operator": "In" if rule.equal else "NotIn", "values": [value]})
            else:
                out.note(spec.annotations.name, f"the constraint {rule} is left out")
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [{"matchExpressions": terms}]}}
    return {"nodeAffinity": required} if terms else {}
