"""Translates a service into one container of a pod."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any, Final

from orch_compose.kubernetes.translation import DATA_KEY, LARGEST_ID, Table, Translation, compact, seconds, take
from orch_model.devices import GPU_DRIVERS
from orch_model.services.container_settings import capability_name
from orch_model.templates.placeholders import has_placeholder
from orch_proto import defaults
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec, TaskSpec
from orch_proto.types_pb2 import HealthConfig

_PULL_POLICIES: Final = {
    "always": "Always",
    "never": "Never",
    "missing": "IfNotPresent",
    "if_not_present": "IfNotPresent",
}
_NUMERIC_USER: Final = re.compile(r"([0-9]+|root)(?::([0-9]+|root))?")


def container_of(out: Translation, spec: ServiceSpec) -> Table:
    """Returns a container without its mounts and ports."""
    name, container = spec.annotations.name, spec.task.container
    command, args = _escaped(take(container, "entrypoint")), _escaped(take(container, "args"))
    has_entrypoint, has_args = take(container, "entrypoint_set"), take(container, "args_set")
    if has_entrypoint and not command:
        command, args = args, []
    if (has_entrypoint or has_args) and not (command or args):
        out.note(name, "an empty command or entrypoint cannot clear that of the image")
    return compact(
        name=out.name("service", name),
        image=take(container, "image"),
        imagePullPolicy=_PULL_POLICIES[take(container, "pull_policy")]
        if container.pull_policy in _PULL_POLICIES
        else None,
        command=command,
        args=args,
        workingDir=take(container, "working_dir"),
        env=_environment(out, name, container),
        tty=take(container, "tty") or None,
        stdin=take(container, "open_stdin") or None,
        resources=_resources(spec.task),
        securityContext=_security(container),
        lifecycle=_lifecycle(container),
        **_probes(container.healthcheck),
    )


def _escaped(words: Iterable[str]) -> list[str]:
    """Kubernetes expands ``$(NAME)``, and reads ``$$`` as ``$``."""
    return [re.sub(r"\$(?=[$(])|(?<=\$)\$", "$$", word) for word in words]


def _environment(out: Translation, name: str, container: ContainerSpec) -> list[Table]:
    variables: list[Table] = []
    for variable, _, value in (entry.partition("=") for entry in _escaped(take(container, "env"))):
        variables.append({"name": variable, "value": value})
        if has_placeholder(value):
            out.note(name, f"the placeholders in environment.{variable} are not filled in")
    for use in container.secret_env:
        reference = {"name": out.secret(take(use, "secret_name")), "key": DATA_KEY}
        variables.append({"name": take(use, "variable"), "valueFrom": {"secretKeyRef": reference}})
    return variables


def _resources(task: TaskSpec) -> Table:
    def amounts(message: Any) -> Table:
        millicores, size_bytes = -(-take(message, "nano_cpus") // 10**6), take(message, "memory_bytes")
        return compact(cpu=f"{millicores}m" if millicores else None, memory=quantity(size_bytes))

    limits = amounts(task.resources.limits)
    # Without a request, Kubernetes would reserve the whole limit.
    requests = dict.fromkeys(limits, "0") | amounts(task.resources.reservations)
    for request in task.container.device_requests:
        if request.count:
            kind = take(request, "kind", GPU_DRIVERS["nvidia"])
            limits[kind] = limits.get(kind, 0) + take(request, "count")
    return compact(limits=limits, requests=requests)


def quantity(size_bytes: int) -> str:
    """Returns a size in Kubernetes's notation, or an empty string for 0."""
    units = ((30, "Gi"), (20, "Mi"), (10, "Ki"), (0, ""))
    return next(
        (f"{size_bytes >> bits}{unit}" for bits, unit in units if size_bytes and not size_bytes % (1 << bits)), ""
    )


def _security(container: ContainerSpec) -> Table:
    privileges, ids = container.privileges, {}
    if match := _NUMERIC_USER.fullmatch(container.user):
        numbers = [int(text.replace("root", "0")) for text in match.groups() if text]
        if max(numbers) <= LARGEST_ID:
            take(container, "user")
            ids = dict(zip(("runAsUser", "runAsGroup"), numbers, strict=False))
    added, dropped = (list(map(capability_name, take(container, field))) for field in ("cap_add", "cap_drop"))
    privileged, may_escalate = take(privileges, "privileged"), take(privileges, "allow_new_privileges", default=True)
    if not may_escalate and (privileged or "SYS_ADMIN" in added):  # Kubernetes refuses this combination.
        privileges.allow_new_privileges, may_escalate = False, True
    is_unconfined = privileges.seccomp == "unconfined" and take(privileges, "seccomp")
    return compact(
        **ids,
        privileged=privileged or None,
        allowPrivilegeEscalation=None if may_escalate else False,
        readOnlyRootFilesystem=take(container, "read_only_root") or None,
        capabilities=compact(add=added, drop=dropped),
        seccompProfile={"type": "Unconfined" if is_unconfined else "RuntimeDefault"},
    )


def _lifecycle(container: ContainerSpec) -> Table:
    """Kubernetes has one hook for each moment."""
    hooks: Table = {}
    for key, own in (("postStart", container.post_start), ("preStop", container.pre_stop)):
        if own:
            hooks[key] = {"exec": {"command": take(own[0], "command")}}
    if "preStop" not in hooks and (delay_ms := take(container, "stop_delay_ms")):
        hooks["preStop"] = {"sleep": {"seconds": seconds(delay_ms)}}
    return hooks


def _probes(health: HealthConfig) -> Table:
    """A check decides both whether a task gets traffic and whether it is replaced, so it becomes all three probes."""
    form, *words = take(health, "test") or [""]
    action: Table
    if health.http.port:
        action = {"httpGet": {"port": take(health.http, "port"), "path": take(health.http, "path", "/")}}
    elif health.tcp_port:
        action = {"tcpSocket": {"port": take(health, "tcp_port")}}
    elif words:
        action = {"exec": {"command": _escaped(words if form == "CMD" else ["/bin/sh", "-c", " ".join(words)])}}
    else:
        return {}
    action["timeoutSeconds"] = seconds(take(health, "timeout_ms") or defaults.HEALTH_TIMEOUT_MS)
    period_s = seconds(take(health, "interval_ms") or defaults.HEALTH_INTERVAL_MS)
    retries = take(health, "retries") or defaults.HEALTH_RETRIES
    start_period_s = min(period_s, seconds(take(health, "start_interval_ms") or defaults.HEALTH_START_INTERVAL_MS))
    attempts = -(-(seconds(take(health, "start_period_ms")) + retries * period_s) // start_period_s)
    probe = {**action, "periodSeconds": period_s, "failureThreshold": retries}
    startup = {**action, "periodSeconds": start_period_s, "failureThreshold": attempts}
    return {"startupProbe": startup, "readinessProbe": probe, "livenessProbe": probe}
