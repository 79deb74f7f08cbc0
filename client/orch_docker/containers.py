"""Builds the JSON that presents a task as a container in ``docker ps`` and ``docker inspect``. Performs no I/O."""

import copy
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from orch_docker.container_state import container_state, exit_code, is_restarting, is_running
from orch_docker.documents import Document, Json, omit_empty, timestamp_ms
from orch_docker.fields import NS_PER_MS, write_fields
from orch_docker.host_config import (
    host_config,
    is_short_tmpfs,
    mount_point,
    network_endpoints,
    network_mode,
    network_settings,
    port_bindings,
    published_ports,
    requested_ports,
    short_spelling,
)
from orch_docker.standalone import ATTACH_FIELDS, FOREVER_MS, port_key
from orch_model.access.task_access import OLD_TEAM_LABEL, ROLE_LABEL, TEAM_LABEL
from orch_model.enums import enum_word
from orch_model.services.modes import is_standalone
from orch_model.services.port_checks import has_port_check
from orch_model.services.standalone_runs import created_at_ms, last_run
from orch_model.templates.placeholders import (
    NodeFacts,
    container_id,
    expand,
    task_hostname,
    task_name,
    volumes_by_target,
)
from orch_model.volumes.anonymous import mount_path
from orch_proto.objects_pb2 import Network, Task
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, TASK_STATE_STARTING, HealthState, Mount
from orch_support.text import format_duration, is_decimal

_ACCESS_LABELS: Final = (ROLE_LABEL, TEAM_LABEL, OLD_TEAM_LABEL)


def swarm_labels(task: Task) -> dict[str, str]:
    """Returns the ``com.docker.swarm.*`` labels that Swarm puts on a task's container, or none if it is standalone."""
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
    """A task together with its node, networks and image, from which Docker's container JSON is built.

    `summary` returns the entry for ``docker ps``, and `details` returns the result of ``docker inspect``.
    """

    task: Task
    node: NodeFacts
    #: The networks by the IDs that tasks store, which may differ from the IDs that Docker clients are shown.
    networks: Mapping[str, Network]
    image_id: str
    #: The ``config`` object of the image's configuration. It is empty if the image no longer exists.
    image: Document
    #: The directory in which the node keeps its volumes, or "" if it is not known.
    volume_directory: str = ""
    node_address: str = ""

    @property
    def labels(self) -> dict[str, str]:
        """The container's labels: those of the image, overridden by the container's own and then by Swarm's."""
        # Hide the image's labels that grant access to the Docker socket. A client that recreates the container copies
        # these labels into its request, and the image must not be able to grant itself access that way.
        inherited = {key: text for key, text in self.image.mapping("Labels").items() if key not in _ACCESS_LABELS}
        return {**inherited, **self.task.spec.container.labels, **swarm_labels(self.task)}

    @property
    def mounts(self) -> list[Mount]:
        """The container's mounts and the volumes that its image declares, with placeholders expanded.

        Anonymous volumes have their generated names. Mounts that belong in ``HostConfig.Tmpfs`` are left out.
        """
        task = self.task
        mounts = {}
        for original in task.spec.container.mounts:
            if is_short_tmpfs(task, original):
                continue
            mount = copy.deepcopy(original)
            mount.source = expand(mount.source, task, self.node)
            mount.target = expand(mount.target, task, self.node)
            mounts[mount_path(mount.target)] = mount
        for target, name in volumes_by_target(task, self.image.child("Volumes").raw, self.node).items():
            mounts.setdefault(target, Mount(type=MOUNT_TYPE_VOLUME, target=target)).source = name
        return list(mounts.values())

    @property
    def health(self) -> str:
        """The container's health status in Docker's terms: ``none``, ``starting``, ``healthy`` or ``unhealthy``."""
        status = self.task.status
        has_command = self._healthcheck().get("Test", ["NONE"]) != ["NONE"]
        is_checked = has_command or has_port_check(self.task.spec.container.healthcheck)
        if is_checked and not status.health.state and is_running(self.task):
            return "starting" if status.state == TASK_STATE_STARTING else "healthy"
        return enum_word(HealthState, status.health.state)

    def summary(self, now_ms: int) -> Json:
        """Returns the container's entry in ``GET /containers/json``, which ``docker ps`` shows.

        `now_ms` is the current Unix time, used for the uptime in the status text.
        """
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
            "HostConfig": {"NetworkMode": network_mode(task, self.networks)},
            "NetworkSettings": {"Networks": self._endpoints()},
            "Mounts": self._mount_points(),
        }

    def details(self) -> Json:
        """Returns the container's JSON for ``GET /containers/{id}/json``, which ``docker inspect`` shows."""
        task = self.task
        words = self._entrypoint() + self._command()
        path, *arguments = words or [""]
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
            "HostConfig": host_config(task, self.networks),
            "Mounts": self._mount_points(),
            "Config": self._config(),
            "NetworkSettings": {**network_settings(self._endpoints()), "Ports": ports},
        }

    def _mount_points(self) -> list[Json]:
        return [mount_point(self.task, mount, self.volume_directory) for mount in self.mounts]

    def _endpoints(self) -> Json:
        return network_endpoints(self.task, self.networks, task_hostname(self.task, self.node), self.node_address)

    def _entrypoint(self) -> list[str]:
        spec = self.task.spec.container
        return list(spec.entrypoint) if spec.entrypoint_set else self.image.texts("Entrypoint")

    def _command(self) -> list[str]:
        spec = self.task.spec.container
        return list(spec.args) if spec.args_set or spec.entrypoint_set else self.image.texts("Cmd")

    def _exposed(self) -> list[str]:
        own = (*self.task.spec.standalone.exposed_ports, *requested_ports(self.task))
        return sorted({*map(port_key, self.image.child("ExposedPorts").raw), *own})

    def _ports(self) -> list[Json]:
        bound = port_bindings(self.task)
        ports = published_ports(self.task)
        for name in self._exposed():
            number, _, protocol = name.partition("/")
            is_port = is_decimal(number) and int(number) < 2**16  # An image's ExposedPorts may contain any text.
            if is_port and name not in bound:
                ports.append({"PrivatePort": int(number), "Type": protocol or "tcp"})
        return ports

    def _status(self, now_ms: int) -> str:
        status = self.task.status
        state = container_state(self.task)
        if state == "created":
            return "Created"
        if state in {"exited", "restarting"}:
            ended_ms = last_run(self.task).finished_at_unix_ms or status.timestamp_unix_ms
            return f"{state.capitalize()} ({exit_code(self.task)}) {format_duration((now_ms - ended_ms) / 1000)} ago"
        uptime = format_duration((now_ms - status.container.started_at_unix_ms) / 1000)
        note = "Paused" if state == "paused" else self.health.replace("starting", "health: starting")
        return f"Up {uptime}" if note == "none" else f"Up {uptime} ({note})"

    def _state(self) -> Json:
        task = self.task
        status = last_run(task)
        health = task.status.health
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
            "Interval": check.interval_ms * NS_PER_MS,
            "Timeout": check.timeout_ms * NS_PER_MS,
            "StartPeriod": check.start_period_ms * NS_PER_MS,
            "StartInterval": check.start_interval_ms * NS_PER_MS,
            "Retries": check.retries,
        }
        inherited = {} if has_port_check(check) else self.image.child("Healthcheck").raw
        return omit_empty(inherited) | omit_empty(overrides)

    def _config(self) -> Json:
        spec = self.task.spec.container
        own = {entry.partition("=")[0]: expand(entry, self.task, self.node) for entry in spec.env}
        inherited = (entry for entry in self.image.texts("Env") if entry.partition("=")[0] not in own)
        anonymous = (mount.target for mount in spec.mounts if not mount.source and short_spelling(self.task, mount))
        volumes = {mount_path(target): target for target in (*anonymous, *self.image.child("Volumes").raw)}
        timeout_s = spec.stop_grace_ms // 1000 if spec.stop_grace_ms < FOREVER_MS else -1
        optional = {
            "ExposedPorts": {port: {} for port in self._exposed()},
            "Healthcheck": self._healthcheck(),
            "StopSignal": spec.stop_signal or self.image.text("StopSignal"),
        }
        return {
            "Hostname": "" if spec.namespaces.uts == "host" else task_hostname(self.task, self.node),
            "Domainname": spec.domainname,
            "User": spec.user or self.image.text("User"),
            **write_fields(ATTACH_FIELDS, self.task.spec.standalone),
            "Tty": spec.tty,
            "OpenStdin": spec.open_stdin,
            "Env": [*own.values(), *inherited],
            "Entrypoint": self._entrypoint() or ([] if spec.entrypoint_set else None),
            "Cmd": self._command() or None,
            "Image": spec.image,
            "Volumes": {target: {} for target in volumes.values()} or None,
            "WorkingDir": spec.working_dir or self.image.text("WorkingDir"),
            "OnBuild": None,
            "Labels": self.labels,
            **omit_empty(optional),
            **({"StopTimeout": timeout_s} if spec.HasField("stop_grace_ms") else {}),
        }
