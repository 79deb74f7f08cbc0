"""Adds a task's CDI (Container Device Interface) devices, such as GPUs, to its container's configuration."""

from pathlib import PurePosixPath
from typing import Any

from orch_agent.errors import TaskFailure
from orch_agent.host.cdi import Catalogue
from orch_agent.host.cdi_format import Edits
from orch_model.devices import claim
from orch_model.services.standalone_runs import awaits_start
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import FAILURE_REASON_START
from orch_runtime.config import ContainerConfig


def apply_devices(config: ContainerConfig, task: Task, catalogue: Catalogue) -> dict[str, list[Any]]:
    """Adds the device nodes, mounts, variables, groups and hooks of a task's CDI devices to `config`, each once.

    Returns:
        The hooks that the agent must run instead of the runtime, by stage, such as "poststart".

    Raises:
        TaskFailure: the node no longer has the devices that the task was given.
    """
    requests = task.spec.container.device_requests
    awaits_devices = awaits_start(task) and not task.assigned_devices
    if not requests or awaits_devices:
        return {}
    # The policy check covered only the task's requests, so the task must get no device that they do not match.
    devices, reason = claim(requests, [each for each in catalogue.devices if each in task.assigned_devices])
    if reason or len(devices) != len(task.assigned_devices):
        wanted = ", ".join(each.name for each in task.assigned_devices) or "its devices"
        raise TaskFailure(f"the task cannot have {wanted}: the node's devices have changed", FAILURE_REASON_START)
    # A device's own edits come last, so that they override those of its whole specification.
    edits = [catalogue.edits[device.name].common for device in devices]
    edits += [catalogue.edits[device.name].own for device in devices]
    _add_nodes(config, edits)
    _add_variables(config, edits)
    _add_mounts(config, edits)
    gids = {gid for each in edits for gid in each.additional_gids}
    config.additional_gids += sorted(gids - {0})  # CDI ignores group ID 0.
    return _add_hooks(config, edits)


def _add_nodes(config: ContainerConfig, edits: list[Edits]) -> None:
    nodes = {}
    permissions = {}
    for each in edits:
        for entry in each.device_nodes:
            try:
                node = entry.resolve()
            except LookupError as error:
                raise TaskFailure(str(error), FAILURE_REASON_START) from error
            nodes[node.path] = node
            permissions[node.path] = entry.permissions or "rwm"
    for path, access in permissions.items():
        if access != "none":
            config.device_rules.append(nodes[path].allow_rule(access))
    config.devices = [*nodes.values(), *config.devices]


def _add_variables(config: ContainerConfig, edits: list[Edits]) -> None:
    added = [entry for each in edits for entry in each.env]
    by_name = {entry.partition("=")[0]: entry for entry in (*config.env, *added)}
    config.env = list(by_name.values())


def _add_mounts(config: ContainerConfig, edits: list[Edits]) -> None:
    by_target = {entry.container_path: entry.mount() for each in edits for entry in each.mounts}
    config.mounts += by_target.values()
    # Parents come first, so that no mount hides one below it.
    config.mounts.sort(key=lambda mount: len(PurePosixPath(mount.target).parts))


def _add_hooks(config: ContainerConfig, edits: list[Edits]) -> dict[str, list[Any]]:
    """Adds to `config` the CDI hooks that the runtime runs: createContainer and startContainer.

    Returns the remaining hooks by stage, in the format of an OCI bundle's config.json.
    """
    on_node: dict[str, list[Any]] = {}
    for hook in dict.fromkeys(hook for each in edits for hook in each.hooks):
        if hook.hook_name == "createContainer":
            config.create_hooks.append(hook.plan())
        elif hook.hook_name == "startContainer":
            config.start_hooks.append(hook.plan())
        else:
            entry = {"path": hook.path, "args": hook.args, "env": hook.env, "timeout": hook.timeout}
            on_node.setdefault(hook.hook_name, []).append(entry)
    return on_node
