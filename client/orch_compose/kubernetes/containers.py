"""Translates a service into one container of a pod."""

import re
from collections.abc import Iterable
from typing import Any, Final

from orch_compose.kubernetes.translation import (
    DATA_KEY,
    LARGEST_ID,
    Table,
    Translation,
    compact,
    divide_up,
    seconds,
    take,
)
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
    """Returns the Kubernetes container for a service. The caller adds the volume mounts and ports."""
    name = spec.annotations.name
    container = spec.task.container
    command = _escaped(take(container, "entrypoint"))
    args = _escaped(take(container, "args"))
    has_entrypoint = take(container, "entrypoint_set")
    has_args = take(container, "args_set")
    if has_entrypoint and not command:
        # The service clears the image's entrypoint. Kubernetes overrides an entrypoint only with a non-empty `command`,
        # so the arguments become the command.
        command = args
        args = []
    if (has_entrypoint or has_args) and not (command or args):
        out.note(name, "an empty command or entrypoint cannot clear that of the image")
    return compact(
        name=out.name("service", name),
        image=take(container, "image"),
        imagePullPolicy=_pull_policy(container),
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


def _pull_policy(container: ContainerSpec) -> str | None:
    if container.pull_policy not in _PULL_POLICIES:
        return None
    return _PULL_POLICIES[take(container, "pull_policy")]


def _escaped(words: Iterable[str]) -> list[str]:
    """Escapes dollar signs in command words and environment values, so that Kubernetes passes them on literally.

    Kubernetes would otherwise expand ``$(NAME)``, and read ``$$`` as ``$``.
    """
    return [re.sub(r"\$(?=[$(])|(?<=\$)\$", "$$", word) for word in words]


def _environment(out: Translation, name: str, container: ContainerSpec) -> list[Table]:
    variables: list[Table] = []
    for entry in _escaped(take(container, "env")):
        variable, _, value = entry.partition("=")
        variables.append({"name": variable, "value": value})
        if has_placeholder(value):
            out.note(name, f"the placeholders in environment.{variable} are not filled in")
    for use in container.secret_env:
        reference = {"name": out.secret(take(use, "secret_name")), "key": DATA_KEY}
        variables.append({"name": take(use, "variable"), "valueFrom": {"secretKeyRef": reference}})
    return variables


def _resources(task: TaskSpec) -> Table:
    def amounts(message: Any) -> Table:
        millicores = divide_up(take(message, "nano_cpus"), 10**6)
        size_bytes = take(message, "memory_bytes")
        return compact(cpu=f"{millicores}m" if millicores else None, memory=quantity(size_bytes))

    limits = amounts(task.resources.limits)
    # Kubernetes defaults a missing request to the limit, so a limit without a reservation gets a request of 0.
    requests = dict.fromkeys(limits, "0") | amounts(task.resources.reservations)
    for request in task.container.device_requests:
        if request.count:
            kind = take(request, "kind", GPU_DRIVERS["nvidia"])
            limits[kind] = limits.get(kind, 0) + take(request, "count")
    return compact(limits=limits, requests=requests)


def quantity(size_bytes: int) -> str:
    """Returns a size in Kubernetes's notation, or an empty string for 0."""
    if not size_bytes:
        return ""
    for unit, unit_bytes in (("Gi", 1 << 30), ("Mi", 1 << 20), ("Ki", 1 << 10)):
        if size_bytes % unit_bytes == 0:
            return f"{size_bytes // unit_bytes}{unit}"
    return str(size_bytes)


def _security(container: ContainerSpec) -> Table:
    privileges = container.privileges
    ids = {}
    if match := _NUMERIC_USER.fullmatch(container.user):
        numbers = [int(text.replace("root", "0")) for text in match.groups() if text]
        if max(numbers) <= LARGEST_ID:
            take(container, "user")
            ids = dict(zip(("runAsUser", "runAsGroup"), numbers, strict=False))
    added = list(map(capability_name, take(container, "cap_add")))
    dropped = list(map(capability_name, take(container, "cap_drop")))
    privileged = take(privileges, "privileged")
    may_escalate = take(privileges, "allow_new_privileges", default=True)
    # Kubernetes refuses allowPrivilegeEscalation: false for such a container.
    if not may_escalate and (privileged or "SYS_ADMIN" in added):
        privileges.allow_new_privileges = False  # Restore the field, so that it is reported as left out.
        may_escalate = True
    is_unconfined = privileges.seccomp == "unconfined"
    if is_unconfined:
        take(privileges, "seccomp")
    return compact(
        **ids,
        privileged=privileged or None,
        allowPrivilegeEscalation=None if may_escalate else False,
        readOnlyRootFilesystem=take(container, "read_only_root") or None,
        capabilities=compact(add=added, drop=dropped),
        seccompProfile={"type": "Unconfined" if is_unconfined else "RuntimeDefault"},
    )


def _lifecycle(container: ContainerSpec) -> Table:
    """Translates a container's ``post_start`` and ``pre_stop`` hooks into Kubernetes's ``lifecycle``.

    Kubernetes allows only one hook per event, so only the first of each is translated. If there is no ``pre_stop``
    hook, the stop delay becomes a ``preStop`` sleep.
    """
    hooks: Table = {}
    for key, own in (("postStart", container.post_start), ("preStop", container.pre_stop)):
        if own:
            hooks[key] = {"exec": {"command": take(own[0], "command")}}
    if "preStop" not in hooks:
        delay_ms = take(container, "stop_delay_ms")
        if delay_ms:
            hooks["preStop"] = {"sleep": {"seconds": seconds(delay_ms)}}
    return hooks


def _probes(health: HealthConfig) -> Table:
    """Translates a health check into a container's startup, readiness and liveness probes.

    All three are needed because orch's one check decides both whether a task gets traffic and whether it is replaced.
    The result is empty if there is no check.
    """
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
    start_interval_s = min(period_s, seconds(take(health, "start_interval_ms") or defaults.HEALTH_START_INTERVAL_MS))
    time_to_start_s = seconds(take(health, "start_period_ms")) + retries * period_s
    attempts = divide_up(time_to_start_s, start_interval_s)
    probe = {**action, "periodSeconds": period_s, "failureThreshold": retries}
    startup = {**action, "periodSeconds": start_interval_s, "failureThreshold": attempts}
    return {"startupProbe": startup, "readinessProbe": probe, "livenessProbe": probe}
