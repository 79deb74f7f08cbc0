"""Checks a task's privileges against the node's policy and applies them to its configuration."""

import os
from collections.abc import Iterator
from pathlib import Path

from orch_agent.errors import TaskFailure
from orch_agent.task.setup.binds import BindRefused, BindSource, NodePolicy, check_source
from orch_agent.task.setup.mounts import expanded_file_system
from orch_model.access import privileges
from orch_model.access.task_access import is_api_socket
from orch_model.compatibility import has_unknown_fields
from orch_model.templates.placeholders import NodeFacts, expand
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_runtime.config import ContainerConfig, Mount
from orch_runtime.config.container import SHAREABLE_NAMESPACES
from orch_runtime.config.devices import MAX_DEVICES, DeviceNode, device_at
from orch_runtime.config.mounts import SHM_PATH
from orch_runtime.config.unconfined import unconfine


def check_policy(task: objects.Task, policy: NodePolicy, node: NodeFacts) -> dict[int, BindSource]:
    """Checks that the node's policy allows all of a task's privileges and bind mounts.

    The node does this independently of the manager's own check, and resolves the symlinks in bind sources.

    Args:
        task: the task to check.
        policy: the node's policy.
        node: the node's values for templates.

    Returns:
        The checked sources of the bind mounts, by position among the task's mounts. Only these may be mounted.

    Raises:
        TaskFailure: the policy denies a privilege, or the task uses settings from a newer version.
    """
    spec = task.spec.container
    # Binds are checked below, once their placeholders and links are resolved.
    required = [
        privilege
        for privilege in privileges.required_by_task(task)
        if not privilege.startswith((privileges.BIND, privileges.BIND_READ_ONLY))
    ]
    for mount in spec.mounts:
        if file_system := expanded_file_system(mount, task, node):
            required += privileges.required_to_mount(file_system)
    if has_unknown_fields(task.spec.container):
        raise TaskFailure(
            "the task uses settings that this node's version of orch does not support; upgrade the node",
            types.FAILURE_REASON_START,
        )
    if reason := policy.refusal_reason(task.team, required):
        raise _refusal(reason)
    try:
        return {
            position: check_source(expand(mount.source, task, node), task.team, policy, read_only=mount.read_only)
            for position, mount in enumerate(spec.mounts)
            if mount.type == types.MOUNT_TYPE_BIND and not is_api_socket(mount)
        }
    except BindRefused as error:
        raise _refusal(str(error)) from error


def _refusal(what: str) -> TaskFailure:
    return TaskFailure(f"this node does not allow {what}", types.FAILURE_REASON_POLICY)


def apply_privileges(config: ContainerConfig, task: objects.Task) -> None:
    """Adds the task's devices and host namespaces to a configuration, and unconfines it if the task is privileged.

    Raises:
        TaskFailure: a device does not exist.
    """
    spec = task.spec.container
    _share_namespaces(config, spec.namespaces)
    mapped = []
    for mapping in spec.devices:
        for device in _mapped(mapping):
            mapped.append(device)
            config.device_rules.append(device.allow_rule(mapping.permissions or "rwm"))
    config.device_rules += [f"allow {rule}" for rule in spec.device_cgroup_rules]
    if spec.privileges.privileged:
        unconfine(config, keep_seccomp=bool(spec.privileges.seccomp))
    # A privileged task has all of the node's devices, but an explicit mapping to the same path takes precedence.
    by_path = {device.path: device for device in (*config.devices, *mapped)}
    config.devices = list(by_path.values())


def _share_namespaces(config: ContainerConfig, modes: types.NamespaceModes) -> None:
    """Sets the namespaces that the task shares with the node, and removes the settings that would modify them."""
    config.shared_namespaces = [kind for kind in SHAREABLE_NAMESPACES if getattr(modes, kind) == "host"]
    if modes.uts == "host":
        config.hostname = ""
    if modes.ipc == "host":
        # POSIX shared memory consists of files, which the IPC namespace does not cover.
        config.mounts = [mount for mount in config.mounts if mount.target != SHM_PATH]
        config.mounts.append(Mount(SHM_PATH, "bind", SHM_PATH, ("rbind", "nosuid", "noexec", "nodev")))


def _mapped(mapping: types.DeviceMapping) -> Iterator[DeviceNode]:
    """Yields the mapped device, or every device below a mapped directory."""
    target = mapping.container_path or mapping.host_path
    # Use the normalised path that the policy checked, because ".." after a symlink would resolve elsewhere.
    source = Path(privileges.normal_path(mapping.host_path))
    if os.path.isdir(source):  # noqa: PTH112 -- Path.is_dir raises if a name is too long
        for path in sorted(source.rglob("*"))[:MAX_DEVICES]:
            if found := device_at(path, f"{target}/{path.relative_to(source)}"):
                yield found
        return
    found = device_at(source, target)
    if found is None:
        raise TaskFailure(
            f"device {mapping.host_path} does not exist on this node or is not a device; check the path, or "
            "constrain the service to nodes that have it",
            types.FAILURE_REASON_START,
        )
    yield found
