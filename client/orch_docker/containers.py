"""Describes a task as a Docker container. Performs no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from orch_docker.container_state import container_state, exit_code, is_restarting, is_running
from orch_docker.documents import Document, Json, omit_empty, timestamp_ms
from orch_docker.host_config import (
    NO_BRIDGE,
    host_config,
    mount_points,
    network_endpoints,
    network_mode,
    port_bindings,
    published_ports,
)
from orch_model.enums import enum_word
from orch_model.services.modes import is_standalone
from orch_model.services.runs import created_at_ms, last_run
from orch_model.templates.placeholders import NodeFacts, container_id, expand, task_hostname, task_name
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_STARTING, HealthState
from orch_support.text import format_duration, is_decimal


def swarm_labels(task: Task) -> dict[str, str]:
    """Returns the labels that Swarm adds to the container of a task."""
    if is_standalone(task):
        return {}
    return {
        "com.docker.swarm.node.id": task.node_id,
        "com.docker.swarm.service.id": task.service_id,
        "com.docker.swarm.service.name": task.service_name,
        "com.docker.swarm.task": "",
        "com.docker.swarm.task.id": task.id,
        "com.docker.swarm.task.name": task_name(task),
    }


@dataclass(frozen=True, slots=True)
class DescribedContainer:
    """A task and everything else that its description needs."""

    task: Task
    node: NodeFacts
    #: Network names by ID.
    networks: Mapping[str, str]
    image_id: str
    #: The ``config`` object of the image. Empty if the image is gone.
    image: Document

    @property
    def labels(self) -> dict[str, str]:
        """The labels of the image, the container and Swarm."""
        return {**self.image.mapping("Labels"), **self.task.spec.container.labels, **swarm_labels(self.task)}

    @property
    def health(self) -> str:
        """``none``, ``starting``, ``healthy`` or ``unhealthy``."""
        status = self.task.status
        is_checked = self._healthcheck().get("Test", ["NONE"]) != ["NONE"]
        if is_checked and not status.health.state and is_running(self.task):
            return "starting" if status.state == TASK_STATE_STARTING else "healthy"
        return enum_word(HealthState, status.health.state)

    def summary(self, now_ms: int) -> Json:
        """Returns the container's entry in a list."""
        task = self.task
        return {
            "Id": container_id(task),
            "Names": [f"/{task_name(task)}"],
            "Image": task.spec.container.image,
            "ImageID": self.image_id,
            "Command": " ".join(f"'{word}'" if " " in word else word for word in self._entrypoint() + self._command()),
            "Created": created_at_ms(task) // 1000,
            "Ports": self._ports() if is_running(task) else [],
            "Labels": self.labels,
            "State": container_state(task),
            "Status": self._status(now_ms),
            "HostConfig": {"NetworkMode": network_mode(task)},
            "NetworkSettings": {"Networks": network_endpoints(task, self.networks)},
            "Mounts": mount_points(task, self.node),
        }

    def details(self) -> Json:
        """Returns the response to an inspect request."""
        task = self.task
        path, *arguments = self._entrypoint() + self._command() or [""]
        ports = dict.fromkeys(self._exposed()) | port_bindings(task) if is_running(task) else {}
        return {
            "Id": container_id(task),
            "Name": f"/{task_name(task)}",
            "Created": timestamp_ms(created_at_ms(task)),
            "Path": path,
            "Args": arguments,
            "State": self._state(),
            "Image": self.image_id,
            **dict.fromkeys(("ResolvConfPath", "HostnamePath", "HostsPath", "LogPath", "MountLabel"), ""),
            "ProcessLabel": task.spec.container.privileges.selinux_label,
            "AppArmorProfile": task.spec.container.privileges.apparmor,
            "RestartCount": task.runs.restarts,
            "Driver": "overlay",
            "GraphDriver": {"Name": "overlay", "Data": {}},
            "Platform": "linux",
            "ExecIDs": None,
            "HostConfig": host_config(task),
            "Mounts": mount_points(task, self.node),
            "Config": self._config(),
            "NetworkSettings": {**NO_BRIDGE, "Ports": ports, "Networks": network_endpoints(task, self.networks)},
        }

    def _entrypoint(self) -> list[str]:
        spec = self.task.spec.container
        return list(spec.entrypoint) if spec.entrypoint_set else self.image.texts("Entrypoint")

    def _command(self) -> list[str]:
        spec = self.task.spec.container
        return list(spec.args) if spec.args_set or spec.entrypoint_set else self.image.texts("Cmd")

    def _exposed(self) -> list[str]:
        return sorted({*self.image.child("ExposedPorts").raw, *port_bindings(self.task)})

    def _ports(self) -> list[Json]:
        bound = port_bindings(self.task)
        unbound = (name.partition("/") for name in self._exposed() if name not in bound)
        exposed = [
            {"PrivatePort": int(port), "Type": protocol or "tcp"}
            for port, _, protocol in unbound
            if is_decimal(port) and int(port) < 2**16
        ]
        return [*published_ports(self.task), *exposed]

    def _status(self, now_ms: int) -> str:
        status, state = self.task.status, container_state(self.task)
        if state == "created":
            return "Created"
        if state in {"exited", "restarting"}:
            ended_ms = last_run(self.task).finished_at_unix_ms or status.timestamp_unix_ms
            return f"{state.capitalize()} ({exit_code(self.task)}) {format_duration((now_ms - ended_ms) / 1000)} ago"
        uptime = format_duration((now_ms - status.container.started_at_unix_ms) / 1000)
        note = "Paused" if state == "paused" else self.health.replace("starting", "health: starting")
        return f"Up {uptime}" if note == "none" else f"Up {uptime} ({note})"

    def _state(self) -> Json:
        task, status, health = self.task, last_run(self.task), self.task.status.health
        state: Json = {
            "Status": container_state(task),
            "Running": is_running(task) or is_restarting(task),
            "Paused": container_state(task) == "paused",
            "Restarting": is_restarting(task),
            "OOMKilled": status.oom_killed,
            "Dead": False,
            "Pid": status.pid if is_running(task) else 0,
            "ExitCode": exit_code(task),
            "Error": "" if task.status.container.finished_at_unix_ms else task.status.error,
            "StartedAt": timestamp_ms(status.started_at_unix_ms),
            "FinishedAt": timestamp_ms(status.finished_at_unix_ms),
        }
        if self.health != "none":
            time = timestamp_ms(health.last_probe_unix_ms)
            probe = {
                "Start": time,
                "End": time,
                "ExitCode": int(self.health != "healthy"),
                "Output": health.last_output,
            }
            probes = [probe] if health.last_probe_unix_ms else []
            state["Health"] = {"Status": self.health, "FailingStreak": health.failing_streak, "Log": probes}
        return state

    def _healthcheck(self) -> Json:
        check = self.task.spec.container.healthcheck
        overrides = {
            "Test": list(check.test),
            "Interval": check.interval_ms * 10**6,
            "Timeout": check.timeout_ms * 10**6,
            "StartPeriod": check.start_period_ms * 10**6,
            "StartInterval": check.start_interval_ms * 10**6,
            "Retries": check.retries,
        }
        return omit_empty(self.image.child("Healthcheck").raw) | omit_empty(overrides)

    def _config(self) -> Json:
        spec = self.task.spec.container
        variables = [*self.image.texts("Env"), *(expand(entry, self.task, self.node) for entry in spec.env)]
        optional = {
            "ExposedPorts": {port: {} for port in self._exposed()},
            "Healthcheck": self._healthcheck(),
            "StopSignal": spec.stop_signal or self.image.text("StopSignal"),
            "StopTimeout": spec.stop_grace_ms // 1000,
        }
        return {
            "Hostname": task_hostname(self.task, self.node),
            "Domainname": spec.domainname,
            "User": spec.user or self.image.text("User"),
            **dict.fromkeys(("AttachStdin", "StdinOnce"), self.task.spec.standalone.stdin_once),
            **dict.fromkeys(("AttachStdout", "AttachStderr"), is_standalone(self.task)),
            "Tty": spec.tty,
            "OpenStdin": spec.open_stdin,
            "Env": list({entry.partition("=")[0]: entry for entry in variables}.values()),
            "Entrypoint": self._entrypoint() or None,
            "Cmd": self._command() or None,
            "Image": spec.image,
            "Volumes": self.image.child("Volumes").raw or None,
            "WorkingDir": spec.working_dir or self.image.text("WorkingDir"),
            "OnBuild": None,
            "Labels": self.labels,
            **omit_empty(optional),
        }
