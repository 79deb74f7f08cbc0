"""Converts a task's spec into a configuration for the runtime."""

import os
import posixpath
import resource
import stat
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Final

from orch_agent.errors import TaskFailure
from orch_agent.task.setup import process
from orch_images.model import ImageConfig
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.container_settings import capability_name, log_limits, signal_number
from orch_model.services.log_tags import expand_tag
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import NodeFacts, container_id, short_id, task_hostname, task_name
from orch_proto import defaults
from orch_proto import objects_pb2 as objects
from orch_proto import specs_pb2 as specs
from orch_proto import types_pb2 as types
from orch_runtime.capabilities import NUMBERS
from orch_runtime.config import CAPABILITIES_WITHOUT_NET_RAW, DEFAULT_CAPABILITIES, ContainerConfig, Mount
from orch_runtime.config.default_seccomp import default_profile
from orch_runtime.config.defaults import DEFAULT_SYSCTLS
from orch_runtime.config.resources import MAX_CPU_SHARES, MIN_CPU_QUOTA_US, MIN_CPU_SHARES
from orch_runtime.config.seccomp import Filter
from orch_runtime.config.seccomp_profile import UNCONFINED, Host, read_profile, resolve_profile
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import LimitsPlan, LogOptions

CPU_PERIOD_US = 100_000
#: The runtime's name for the block I/O limit in each field of a `BlockDeviceLimit`.
_BLOCK_LIMITS: Final = {
    "weight": "weight",
    "read_bytes_per_s": "rbps",
    "write_bytes_per_s": "wbps",
    "reads_per_s": "riops",
    "writes_per_s": "wiops",
}


def container_config(
    task: objects.Task,
    image: ImageConfig,
    arguments: Sequence[str],
    mounts: Sequence[Mount],
    node: NodeFacts,
) -> ContainerConfig:
    """Returns the runtime configuration of a task's container: secure defaults with the service's settings applied.

    Raises:
        TaskFailure: a setting is not valid, such as an unknown capability.
    """
    spec = task.spec.container
    host_network = spec.namespaces.network == "host"
    added = ["ALL"] if spec.privileges.privileged else spec.cap_add
    granted = capabilities(added, spec.cap_drop, raw_sockets=not host_network and not task.team)
    config = ContainerConfig(
        args=arguments,
        env=process.environment(task, image, node),
        cwd=posixpath.normpath(posixpath.join("/", spec.working_dir or image.working_dir or "")),
        terminal=[0, 0] if spec.tty else None,
        additional_gids=[int(group) for group in spec.groups if group.isdecimal()],
        annotations=_in_fixed_order(spec.oci_annotations),
        hostname=task_hostname(task, node),
        domainname=spec.domainname,
        host_network=host_network,
        sysctls=_sysctls(spec, shares_network=host_network or bool(task.target_task_id)),
        readonly_rootfs=spec.read_only_root,
        capabilities=granted,
        no_new_privileges=not spec.privileges.allow_new_privileges,
        limits=resources(task.spec.resources.limits, task.spec.resources.reservations),
        rlimits=rlimits(spec.ulimits),
        oom_score_adj=spec.oom_score_adj if spec.HasField("oom_score_adj") else None,
        seccomp=seccomp(spec.privileges.seccomp, tuple(granted)),
    )
    config.resize_shm(spec.shm_size_bytes or defaults.SHM_SIZE_BYTES)  # tmpfs treats 0 as unlimited.
    own_targets = {mount.target for mount in mounts}
    config.mounts = [mount for mount in config.mounts if mount.target not in own_targets]
    config.mounts += mounts
    return config


def pids_limit(limits: types.Limits) -> int:
    """Returns the maximum number of processes in a task, or -1 for no limit."""
    if not limits.HasField("pids"):
        return defaults.PIDS_LIMIT
    return limits.pids or -1


def capabilities(added: Sequence[str], dropped: Sequence[str], *, raw_sockets: bool = True) -> list[str]:
    """Returns a container's Linux capabilities: the defaults, plus `added` and minus `dropped`.

    Both lists accept ``ALL``, and the ``CAP_`` prefix is optional. As in Docker, dropping ALL keeps only the added
    capabilities, and adding ALL keeps all but the dropped ones. A capability that is both added and dropped is kept.
    `raw_sockets` says whether the defaults include NET_RAW.
    """
    default = DEFAULT_CAPABILITIES if raw_sockets else CAPABILITIES_WITHOUT_NET_RAW
    return list(_chosen_capabilities(default, tuple(added), tuple(dropped)))


@lru_cache(maxsize=64)
def _chosen_capabilities(default: tuple[str, ...], added: tuple[str, ...], dropped: tuple[str, ...]) -> tuple[str, ...]:
    add = {_capability(name) for name in added}
    drop = {_capability(name) for name in dropped}
    if "ALL" in add:
        chosen = set(NUMBERS) - drop
    elif "ALL" in drop:
        chosen = add
    else:
        chosen = (set(default) - drop) | add
    return tuple(sorted(chosen, key=lambda name: NUMBERS[name]))


def _capability(name: str) -> str:
    upper = capability_name(name)
    if upper == "ALL":
        return upper
    full = f"CAP_{upper}"
    if full not in NUMBERS:
        raise TaskFailure(
            f"capability {name} does not exist; see capabilities(7) for the names", types.FAILURE_REASON_START
        )
    return full


@lru_cache(maxsize=64)
def seccomp(profile: str, granted: tuple[str, ...]) -> Filter | None:
    """Returns the seccomp filter for a JSON profile, the default filter for "", or None for "unconfined".

    Raises:
        TaskFailure: the profile is not valid.
    """
    if profile == UNCONFINED:
        return None
    try:
        document = read_profile(profile) if profile else default_profile()
        return resolve_profile(document, granted, Host.local())
    except InvalidConfig as error:
        raise TaskFailure(f"security_opt: {error}", types.FAILURE_REASON_START) from error


def rlimits(ulimits: Sequence[types.Ulimit]) -> dict[str, tuple[int, int]]:
    """Returns a task's rlimits as (soft, hard) pairs by name: the requested ulimits, plus a default for nofile.

    The default is capped at the node's own limit. Requested limits are passed to the runtime unchanged.
    """
    own_hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    hard = defaults.NOFILE_HARD if own_hard == resource.RLIM_INFINITY else min(defaults.NOFILE_HARD, own_hard)
    chosen = {"nofile": (min(defaults.NOFILE_SOFT, hard), hard)}
    for ulimit in ulimits:
        chosen[ulimit.name.lower()] = (ulimit.soft, ulimit.hard)
    return chosen


def resources(limits: types.Limits, reservations: types.Resources) -> LimitsPlan:
    """Converts a task's resource limits and reservations to the memory, CPU, block I/O and PID limits of its cgroup.

    Raises:
        TaskFailure: a path in the block I/O limits is not a block device on this node.
    """
    return {
        **_memory_limits(limits, reservations),
        **_cpu_limits(limits, reservations),
        **_block_io_limits(limits),
        "pids_max": pids_limit(limits),
    }


def _memory_limits(limits: types.Limits, reservations: types.Resources) -> LimitsPlan:
    plan: LimitsPlan = {}
    if limits.memory_bytes:
        plan["memory_bytes"] = limits.memory_bytes
        # As in Docker, this is memory plus swap and defaults to twice the memory limit.
        total_bytes = limits.memory_swap_bytes or 2 * limits.memory_bytes
        plan["memory_swap_bytes"] = total_bytes if limits.memory_bytes > 0 else -1
    if reserved := reservations.memory_bytes:
        plan["memory_reservation_bytes"] = min(reserved, limits.memory_bytes or reserved)
    return plan


def _cpu_limits(limits: types.Limits, reservations: types.Resources) -> LimitsPlan:
    """Returns the CPU settings of a task's cgroup.

    As in Docker, a CPU limit becomes a quota per 100 ms, and a reservation becomes shares (1024 per CPU).
    """
    plan: LimitsPlan = {}
    shares = limits.cpu_shares or (reservations.nano_cpus * 1024 // 1_000_000_000)
    if shares:
        plan["cpu_shares"] = min(max(shares, MIN_CPU_SHARES), MAX_CPU_SHARES)
    if limits.cpu_quota_us:
        plan["cpu_quota_us"] = limits.cpu_quota_us
        plan["cpu_period_us"] = limits.cpu_period_us or CPU_PERIOD_US
    elif limits.nano_cpus:
        plan["cpu_quota_us"] = max(limits.nano_cpus * CPU_PERIOD_US // 1_000_000_000, MIN_CPU_QUOTA_US)
        plan["cpu_period_us"] = CPU_PERIOD_US
    if limits.cpuset:
        plan["cpus"] = limits.cpuset
    return plan


def user_of(spec: specs.ContainerSpec, image: ImageConfig) -> str | None:
    """Returns the "USER[:GROUP]" as which a container runs, from its spec or its image, or None for root.

    The runtime resolves the names inside the container. As in Docker, the user or the group may be empty.
    """
    user = (spec.user or image.user).removesuffix(":")
    if user.startswith(":"):
        return f"0{user}"
    return user or None


def _sysctls(spec: specs.ContainerSpec, *, shares_network: bool) -> dict[str, str]:
    base = {} if shares_network else dict(DEFAULT_SYSCTLS)
    return base | _in_fixed_order(spec.sysctls)


def _in_fixed_order(values: Mapping[str, str]) -> dict[str, str]:
    """Returns a protobuf map as a dict sorted by key, because the map's own order differs in each process.

    A restarted agent repeats a pending start, and the supervisor refuses the repetition unless the container's
    configuration has the same checksum.
    """
    return dict(sorted(values.items()))


def _block_io_limits(limits: types.Limits) -> LimitsPlan:
    plan: LimitsPlan = {}
    if limits.blkio_weight:
        plan["block_weight"] = limits.blkio_weight
    numbers = {device.path: _block_device_numbers(device.path) for device in limits.blkio_devices}
    for field, kind in _BLOCK_LIMITS.items():
        for device in limits.blkio_devices:
            if value := getattr(device, field):
                plan.setdefault("block_devices", []).append([numbers[device.path], kind, value])
    return plan


def _block_device_numbers(path: str) -> str:
    try:
        status = Path(path).stat()
    except OSError as error:
        raise TaskFailure(f"blkio_config: {path}: {error.strerror}", types.FAILURE_REASON_START) from error
    if not stat.S_ISBLK(status.st_mode):
        raise TaskFailure(f"blkio_config: {path} is not a block device on this node", types.FAILURE_REASON_START)
    return f"{os.major(status.st_rdev)}:{os.minor(status.st_rdev)}"


def stop_signal(task: objects.Task, image: ImageConfig) -> int:
    """Returns the number of the task's stop signal.

    Raises:
        TaskFailure: the signal name is unknown.
    """
    name = task.spec.container.stop_signal or image.stop_signal or defaults.STOP_SIGNAL
    if number := signal_number(name):
        return number
    raise TaskFailure(f"stop signal {name!r} is unknown; use a name such as SIGTERM", types.FAILURE_REASON_START)


def log_options(task: objects.Task, path: Path, automatic_files: int = defaults.LOG_MAX_FILES) -> LogOptions | None:
    """Returns the container's log settings, or None for the ``none`` driver.

    Raises:
        TaskFailure: the driver or an option is not valid.
    """
    try:
        limits = log_limits(task.spec.log_driver, automatic_files)
    except ValueError as error:
        raise TaskFailure(str(error), types.FAILURE_REASON_START) from error
    if not limits:
        return None
    max_bytes, max_files = limits
    journal = _journal_fields(task) if task.spec.log_driver.name == "journald" else None
    return LogOptions(path=str(path), max_bytes=max_bytes, max_files=max_files, journal=journal)


def _journal_fields(task: objects.Task) -> dict[str, str]:
    """Returns the journal fields for a task's log entries: those of Docker's journald driver, plus orch's own."""
    full_id = container_id(task)
    name = task_name(task)
    image = task.spec.container.image
    values = {"ID": short_id(full_id), "FullID": full_id, "Name": name, "ImageName": image, "DaemonName": "orch"}
    tag = expand_tag(task.spec.log_driver.options.get("tag", ""), values)
    fields = {
        "CONTAINER_ID": values["ID"],
        "CONTAINER_ID_FULL": full_id,
        "CONTAINER_NAME": name,
        "CONTAINER_TAG": tag,
        "SYSLOG_IDENTIFIER": tag,
        "IMAGE_NAME": image,
        "ORCH_SERVICE": "" if is_standalone(task) else task.service_name,
        "ORCH_STACK": task.service_labels.get(NAMESPACE_LABEL, "") if task.stack_id else "",
    }
    return {key: value for key, value in fields.items() if value}
