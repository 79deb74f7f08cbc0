"""Converts a task's spec into an OCI configuration for the runtime."""

from __future__ import annotations

import marshal
import os
import posixpath
import resource
import stat
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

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
from orch_runtime.config import CAPABILITIES_WITHOUT_NET_RAW, DEFAULT_CAPABILITIES, DEFAULT_SYSCTLS, default_config
from orch_runtime.config.default_seccomp import default_profile
from orch_runtime.config.seccomp_profile import UNCONFINED, Host, read_profile, resolve_profile
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import LogOptions

CPU_PERIOD_US = 100_000
_UNLIMITED = (1 << 64) - 1
_RATES: Final = {
    "read_bytes_per_s": "throttleReadBpsDevice",
    "write_bytes_per_s": "throttleWriteBpsDevice",
    "reads_per_s": "throttleReadIOPSDevice",
    "writes_per_s": "throttleWriteIOPSDevice",
}


def container_config(
    task: objects.Task,
    image: ImageConfig,
    arguments: Sequence[str],
    mounts: Sequence[Mapping[str, Any]],
    node: NodeFacts,
) -> dict[str, Any]:
    """Returns a task's OCI config.json: the secure defaults with the service's settings applied.

    Raises:
        TaskFailure: a setting is not valid, such as an unknown capability.
    """
    spec = task.spec.container
    host_network = spec.namespaces.network == "host"
    limits = task.spec.resources.limits
    added = ["ALL"] if spec.privileges.privileged else spec.cap_add
    config = default_config(
        args=list(arguments),
        env=process.environment(task, image, node),
        cwd=posixpath.normpath(posixpath.join("/", spec.working_dir or image.working_dir or "")),
        hostname=task_hostname(task, node),
        readonly_rootfs=spec.read_only_root,
        capabilities=capabilities(added, spec.cap_drop, raw_sockets=not host_network and not task.team),
        sysctls=_sysctls(spec, shares_network=host_network or bool(task.partner_task_id)),
        pids_limit=pids_limit(limits),
        host_network=host_network,
    )
    if spec.domainname:
        config["domainname"] = spec.domainname
    config["process"]["noNewPrivileges"] = not spec.privileges.allow_new_privileges
    config["process"]["terminal"] = spec.tty
    config["process"]["rlimits"] = rlimits(spec.ulimits)
    config["process"]["user"]["additionalGids"] = [int(group) for group in spec.groups if group.isdecimal()]
    if spec.HasField("oom_score_adj"):
        config["process"]["oomScoreAdj"] = spec.oom_score_adj
    config["annotations"] = dict(spec.oci_annotations)
    config["mounts"] = [*_with_shm(config["mounts"], spec, mounts), *mounts]
    config["linux"]["resources"].update(resources(limits, task.spec.resources.reservations))
    config["linux"]["seccomp"] = seccomp(spec.privileges.seccomp, config["process"]["capabilities"]["bounding"])
    return config


def pids_limit(limits: types.Limits) -> int:
    """Returns the maximum number of processes in a task, or -1 for no limit."""
    return (limits.pids or -1) if limits.HasField("pids") else defaults.PIDS_LIMIT


def capabilities(added: Sequence[str], dropped: Sequence[str], *, raw_sockets: bool = True) -> list[str]:
    """Returns the default capabilities with additions and removals. Accepts ``ALL``; the ``CAP_`` prefix is optional.

    As in Docker, dropping ALL keeps only the added capabilities, and adding ALL keeps all but the dropped ones. A
    capability that is both added and dropped is kept. `raw_sockets` says whether the defaults include NET_RAW.
    """
    default = DEFAULT_CAPABILITIES if raw_sockets else CAPABILITIES_WITHOUT_NET_RAW
    return list(_chosen_capabilities(default, tuple(added), tuple(dropped)))


@lru_cache(maxsize=64)
def _chosen_capabilities(default: tuple[str, ...], added: tuple[str, ...], dropped: tuple[str, ...]) -> tuple[str, ...]:
    add = {_capability(name) for name in added}
    drop = {_capability(name) for name in dropped}
    base = set() if "ALL" in drop else set(default)
    chosen = set(NUMBERS) - drop if "ALL" in add else (base - drop) | add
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


def seccomp(profile: str, granted: Sequence[str]) -> dict[str, Any] | None:
    """Returns the seccomp filter for a JSON profile, the default filter for "", or None for "unconfined".

    Raises:
        TaskFailure: the profile is not valid.
    """
    if profile == UNCONFINED:
        return None
    try:
        return marshal.loads(_seccomp(profile, tuple(granted)))  # type: ignore[no-any-return] # noqa: S302 -- written below
    except InvalidConfig as error:
        raise TaskFailure(f"security_opt: {error}", types.FAILURE_REASON_START) from error


@lru_cache(maxsize=64)
def _seccomp(profile: str, granted: tuple[str, ...]) -> bytes:
    return marshal.dumps(
        resolve_profile(read_profile(profile) if profile else default_profile(), granted, Host.local())
    )


def rlimits(ulimits: Sequence[types.Ulimit]) -> list[dict[str, Any]]:
    """Returns a task's rlimits: the requested ones plus a default for nofile.

    The default is capped at the node's own limit. Requested limits are passed to the runtime unchanged.
    """
    own_hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    hard = defaults.NOFILE_HARD if own_hard == resource.RLIM_INFINITY else min(defaults.NOFILE_HARD, own_hard)
    chosen = {"RLIMIT_NOFILE": (min(defaults.NOFILE_SOFT, hard), hard)}
    for ulimit in ulimits:
        soft = _UNLIMITED if ulimit.soft < 0 else ulimit.soft
        chosen[f"RLIMIT_{ulimit.name.upper()}"] = (soft, _UNLIMITED if ulimit.hard < 0 else ulimit.hard)
    return [{"type": kind, "soft": soft, "hard": hard_limit} for kind, (soft, hard_limit) in sorted(chosen.items())]


def resources(limits: types.Limits, reservations: types.Resources) -> dict[str, Any]:
    """Returns the memory, CPU and block I/O sections of ``linux.resources``.

    As in Docker, a CPU limit becomes a quota per 100 ms and a reservation becomes shares (1024 per CPU).
    """
    result: dict[str, Any] = {}
    memory: dict[str, int] = {}
    if limits.memory_bytes:
        memory["limit"] = limits.memory_bytes
        if limits.HasField("memory_swap_bytes"):
            memory["swap"] = limits.memory_swap_bytes
    if reservations.memory_bytes:
        memory["reservation"] = min(reservations.memory_bytes, limits.memory_bytes or reservations.memory_bytes)
    if memory:
        result["memory"] = memory
    cpu: dict[str, int] = {}
    if limits.cpu_quota_us:
        cpu["quota"] = limits.cpu_quota_us
        cpu["period"] = limits.cpu_period_us or CPU_PERIOD_US
    elif limits.nano_cpus:
        cpu["quota"] = max(limits.nano_cpus * CPU_PERIOD_US // 1_000_000_000, 1000)
        cpu["period"] = CPU_PERIOD_US
    shares = limits.cpu_shares or (reservations.nano_cpus * 1024 // 1_000_000_000)
    if shares:
        cpu["shares"] = min(max(shares, 2), 262_144)
    if cpu:
        result["cpu"] = cpu
    if limits.cpuset:
        result.setdefault("cpu", {})["cpus"] = limits.cpuset
    if limits.blkio_weight or limits.blkio_devices:
        result["blockIO"] = block_io(limits)
    return result


def user_of(spec: specs.ContainerSpec, image: ImageConfig) -> str | None:
    """Returns the user to resolve inside the container, or None for root. As in Docker, either part may be empty."""
    user = (spec.user or image.user).removesuffix(":")
    return f"0{user}" if user.startswith(":") else user or None


def _sysctls(spec: specs.ContainerSpec, *, shares_network: bool) -> dict[str, str]:
    base = {} if shares_network else dict(DEFAULT_SYSCTLS)
    return {**base, **spec.sysctls}


def _with_shm(
    base: list[dict[str, Any]], spec: specs.ContainerSpec, own: Sequence[Mapping[str, Any]]
) -> list[dict[str, Any]]:
    """Returns the default mounts that the task does not override, with /dev/shm at the requested size."""
    replaced = {mount["destination"] for mount in own}
    retained = [mount for mount in base if mount["destination"] not in replaced]
    size = spec.shm_size_bytes or defaults.SHM_SIZE_BYTES  # tmpfs treats 0 as unlimited.
    for mount in retained:
        if mount["destination"] == "/dev/shm":  # noqa: S108 -- a mount target
            options = [option for option in mount["options"] if not option.startswith("size=")]
            mount["options"] = [*options, f"size={size}"]
    return retained


def block_io(limits: types.Limits) -> dict[str, Any]:
    """Returns the ``linux.resources.blockIO`` section.

    Raises:
        TaskFailure: a path is not a block device on this node.
    """
    result: dict[str, Any] = {"weight": limits.blkio_weight} if limits.blkio_weight else {}
    for device in limits.blkio_devices:
        numbers = _numbers(device.path)
        if device.weight:
            result.setdefault("weightDevice", []).append({**numbers, "weight": device.weight})
        for field, key in _RATES.items():
            if rate := getattr(device, field):
                result.setdefault(key, []).append({**numbers, "rate": rate})
    return result


def _numbers(path: str) -> dict[str, int]:
    try:
        status = Path(path).stat()
    except OSError as error:
        raise TaskFailure(f"blkio_config: {path}: {error.strerror}", types.FAILURE_REASON_START) from error
    if not stat.S_ISBLK(status.st_mode):
        raise TaskFailure(f"blkio_config: {path} is not a block device on this node", types.FAILURE_REASON_START)
    return {"major": os.major(status.st_rdev), "minor": os.minor(status.st_rdev)}


def stop_signal(task: objects.Task, image: ImageConfig) -> int:
    """Returns the number of the task's stop signal.

    Raises:
        TaskFailure: the signal name is unknown.
    """
    name = task.spec.container.stop_signal or image.stop_signal or defaults.STOP_SIGNAL
    if number := signal_number(name):
        return number
    raise TaskFailure(f"stop signal {name!r} is unknown; use a name such as SIGTERM", types.FAILURE_REASON_START)


def log_options(task: objects.Task, path: Path) -> LogOptions | None:
    """Returns the container's log settings, or None for the ``none`` driver.

    Raises:
        TaskFailure: the driver or an option is not valid.
    """
    try:
        limits = log_limits(task.spec.log_driver)
    except ValueError as error:
        raise TaskFailure(str(error), types.FAILURE_REASON_START) from error
    journal = _journal_fields(task) if task.spec.log_driver.name == "journald" else None
    return LogOptions(path=str(path), max_bytes=limits[0], max_files=limits[1], journal=journal) if limits else None


def _journal_fields(task: objects.Task) -> dict[str, str]:
    """Returns the fields of Docker's journald driver, and orch's own."""
    full_id, name, image = container_id(task), task_name(task), task.spec.container.image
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
