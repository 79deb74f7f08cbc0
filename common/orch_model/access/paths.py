"""Validates the settings of a task that become paths or mount options on a node (decision 44).

Admission applies these rules to a sample task, and the node applies them again to the real task.
"""

import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from orch_model.access.privileges import is_below, normal_path
from orch_model.access.risks import source_directory
from orch_model.services.container_settings import HOSTNAME, NAMESPACED_SYSCTL, tmpfs_option
from orch_model.templates.placeholders import NodeFacts, expand
from orch_model.volumes.drivers import VOLUME_NAME, file_system_of, options_problem
from orch_model.volumes.short_syntax import PROPAGATIONS
from orch_proto.objects_pb2 import Task
from orch_proto.specs_pb2 import ContainerSpec
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, MOUNT_TYPE_VOLUME, Mount
from orch_support.text import is_decimal
from orch_support.units import MAX_UINT32

#: The highest valid user or group ID. chown(2) takes the next number to mean "unchanged".
_HIGHEST_ID: Final = MAX_UINT32 - 1
_PERMISSION_BITS: Final = 0o7777
#: The parts of /dev that contain, or link to, files of other processes rather than devices.
_NOT_DEVICES: Final = ("/dev/shm", "/dev/mqueue", "/dev/fd", "/dev/stdin", "/dev/stdout", "/dev/stderr")  # noqa: S108
_TASK_ID: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}")


def is_task_id(text: str) -> bool:
    """Returns whether a text has the form of a task's ID, which makes it safe as a file name."""
    return bool(_TASK_ID.fullmatch(text))


def path_problems(task: Task, node: NodeFacts) -> Iterator[str]:
    """Yields an error message for each unsafe or invalid path, name or mount option of a task.

    Template placeholders such as `{{.Task.Slot}}` are filled in first, from `task` and `node`.
    """
    container = task.spec.container
    filled = partial(expand, task=task, node=node)
    for mount in container.mounts:
        yield from _mount_problems(mount, filled)
        yield from (f"mount at {mount.target}: {problem}" for problem in _option_problems(mount))
    yield from _file_problems(container)
    for device in container.devices:
        paths = [device.host_path, device.container_path] if device.container_path else [device.host_path]
        for path in paths:
            if not path.startswith("/") or _climbs(path):
                yield f"device {path!r} is not an absolute path without .."
    for path in (device.path for device in task.spec.resources.limits.blkio_devices):
        normal = normal_path(path)
        may_be_device = is_below(normal, "/dev") and not any(is_below(normal, other) for other in _NOT_DEVICES)
        if _climbs(path) or not may_be_device:
            yield f"blkio_config: {path!r} is not the path of a block device: write /dev/sda"
    for name in container.sysctls:
        if not NAMESPACED_SYSCTL.fullmatch(name):
            yield f"sysctl {name} is not namespaced, so it cannot be set for one container"
    if not container.privileges.apparmor.isprintable():
        yield f"{container.privileges.apparmor!r} is not a valid name for an AppArmor profile"
    # White space would start another entry in /etc/hosts or /etc/resolv.conf.
    hosts = (entry.hostname for entry in container.hosts)
    for name in (filled(container.hostname), container.domainname, *hosts, *container.dns.search):
        if name and not HOSTNAME.fullmatch(name):
            yield f"{name!r} is not a valid hostname: use ASCII characters without spaces"
    yield from (f"{text!r} is not a valid DNS option" for text in container.dns.options if not text.isprintable())


def _climbs(path: str) -> bool:
    return ".." in path.split("/")


def _mount_problems(mount: Mount, filled: Callable[[str], str]) -> Iterator[str]:
    source, target = filled(mount.source), filled(mount.target)
    if not target.startswith("/") or "\0" in target:
        yield f"mount target '{mount.target}' must be absolute"
    if normal_path(target) == "/":
        yield "nothing can be mounted over /"
    yield from _source_problems(mount, source)
    options = {name: filled(value) for name, value in mount.volume.driver.options.items()}
    problem = options_problem(options) if file_system_of(mount) else ""
    if problem:
        yield f"driver_opts of volume {mount.source}: {problem}"


def _source_problems(mount: Mount, source: str) -> Iterator[str]:
    """Yields an error message for each problem with a mount's source after its placeholders are filled in.

    Permissions are checked against the text before the first placeholder. The filled-in source must therefore stay
    within that prefix, which ".." or the whitespace trimming of "{{-" could otherwise escape.
    """
    if mount.type == MOUNT_TYPE_BIND:
        if not source.startswith("/"):
            yield f"bind mount source '{mount.source}' must be absolute"
        directory = source_directory(mount.source)
        if not is_below(normal_path(source), directory):
            yield f"the placeholders in bind mount source '{mount.source}' must not lead out of {directory}"
    elif mount.type == MOUNT_TYPE_VOLUME:
        start = mount.source.partition("{{")[0]
        if not source.startswith(start):
            yield f"volume name '{mount.source}' must still start with {start!r} once its placeholders are filled in"
        if source and not VOLUME_NAME.match(source):
            advice = "use up to 255 letters, digits and . - _, a letter or digit first"
            yield f"{source!r} is not a valid volume name: {advice}"


def _option_problems(mount: Mount) -> Iterator[str]:
    if mount.volume.subpath.startswith("/") or _climbs(mount.volume.subpath) or _climbs(mount.image.subpath):
        yield f"subpath {mount.volume.subpath or mount.image.subpath!r} is not valid: use a relative path without .."
    if mount.bind.propagation and mount.bind.propagation not in PROPAGATIONS:
        yield f"{mount.bind.propagation!r} is not a valid propagation; use rprivate or rslave"
    for option in mount.tmpfs.options:
        try:
            tmpfs_option(option)
        except ValueError as error:
            yield f"{option} is not valid: {error}"


def _file_problems(container: ContainerSpec) -> Iterator[str]:
    secrets = [(item.file, item.secret_name) for item in container.secrets]
    configs = [(item.file, item.config_name) for item in container.configs]
    for file, name in secrets + configs:
        path = file.path or name
        names_no_file = path and normal_path(path) in ("/", ".")
        if _climbs(path) or names_no_file:
            yield f"target {path!r} of a secret or config is not valid: use the path of a file, without .."
        for what, text in (("uid", file.uid), ("gid", file.gid)):
            is_id = is_decimal(text) and int(text) <= _HIGHEST_ID
            if text and not is_id:
                yield f"{what} {text!r} of a secret or config is not a number up to {_HIGHEST_ID}; use a numeric ID"
        if file.mode > _PERMISSION_BITS:
            yield f"mode {file.mode:o} of a secret or config is not valid: write permissions such as 0440"
