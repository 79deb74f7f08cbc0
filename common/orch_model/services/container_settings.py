"""Validates the container settings that a spec stores as text, such as signals, capabilities and log options.

Admission applies these rules, so that a node never rejects an accepted service because it cannot parse a setting.
"""

import ipaddress
import json
import math
import posixpath
import re
from collections.abc import Iterator
from typing import Final

from orch_model.devices import request_problem
from orch_model.images.references import image_reference_problem
from orch_model.limits import ULIMITS
from orch_model.services.log_tags import tag_problem
from orch_model.services.pods import sidecar_target
from orch_model.services.secret_variables import variable_problems
from orch_proto import defaults
from orch_proto.specs_pb2 import ContainerSpec, TaskSpec
from orch_proto.types_pb2 import Limits, LogDriver
from orch_support.text import is_decimal
from orch_support.units import MAX_UINT32, parse_size_bytes

#: The names in capabilities(7), without their prefix.
CAPABILITIES: Final = frozenset(
    [
        "AUDIT_CONTROL", "AUDIT_READ", "AUDIT_WRITE", "BLOCK_SUSPEND", "BPF", "CHECKPOINT_RESTORE", "CHOWN",
        "DAC_OVERRIDE", "DAC_READ_SEARCH", "FOWNER", "FSETID", "IPC_LOCK", "IPC_OWNER", "KILL", "LEASE",
        "LINUX_IMMUTABLE", "MAC_ADMIN", "MAC_OVERRIDE", "MKNOD", "NET_ADMIN", "NET_BIND_SERVICE", "NET_BROADCAST",
        "NET_RAW", "PERFMON", "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_ADMIN", "SYS_BOOT", "SYS_CHROOT",
        "SYS_MODULE", "SYS_NICE", "SYS_PACCT", "SYS_PTRACE", "SYS_RAWIO", "SYS_RESOURCE", "SYS_TIME", "SYS_TTY_CONFIG",
        "SYSLOG", "WAKE_ALARM",
    ]
)  # fmt: skip
#: A rule of the device cgroup, such as ``c 189:* rwm``.
DEVICE_RULE: Final = re.compile(r"[abc] (?:\d{1,7}|\*):(?:\d{1,7}|\*) [rwm]{1,3}")
#: The sysctls that affect only the container's own namespaces.
NAMESPACED_SYSCTL: Final = re.compile(
    r"(?:net|fs\.mqueue)(?:\.[A-Za-z0-9_-]+)+"
    r"|kernel\.(?:shm(?:all|max|mni|_rmid_forced)|msg(?:max|mnb|mni)|sem|domainname|hostname)"
)
#: The tmpfs options that take no value. Other flags, such as ``bind``, would make it a different kind of mount.
TMPFS_FLAGS: Final = frozenset(
    [
        "ro", "rw", "noexec", "exec", "nosuid", "suid", "nodev", "dev", "sync", "async", "dirsync", "noatime", "atime",
        "nodiratime", "diratime", "relatime", "norelatime", "strictatime", "nostrictatime", "defaults", "noswap",
        "private", "rprivate",
    ]
)  # fmt: skip
#: The other options of a tmpfs, with the forms of their values (tmpfs(5)). A size may also have a unit.
TMPFS_VALUES: Final = {
    "size": "[0-9]{1,3}%",
    "mode": "0?[0-7]{1,4}",
    "uid": "[0-9]{1,10}",
    "gid": "[0-9]{1,10}",
    "nr_inodes": "[0-9]{1,18}[kmgKMG]?",
    "nr_blocks": "[0-9]{1,18}[kmgKMG]?",
    "huge": "never|always|within_size|advise",
}
HOSTNAME: Final = re.compile(r"[!-~]+")
#: Numbers and ranges of CPUs, such as ``0-3,7``.
CPUSET: Final = re.compile(r"[0-9]{1,4}(-[0-9]{1,4})?(,[0-9]{1,4}(-[0-9]{1,4})?)*")
#: The special address in an extra host entry that means the node's own address.
HOST_GATEWAY: Final = "host-gateway"
#: Where a secret with a relative target is mounted.
SECRETS_DIRECTORY: Final = "/run/secrets"
LOG_DRIVERS: Final = ("json-file", "local", "journald", "none")
SUPPORTED_LOG_OPTIONS: Final = "only max-size and max-file are supported, and tag for journald"
#: The values of a log option that select the default.
UNSET_LOG_OPTION: Final = ("", "-1")
#: The number of log files that is always allowed, however small they are.
_FEW_LOG_FILES: Final = 10
#: The standard signals of Linux, from number 1 (signal(7)). Python's `signal` module is not used, because it has the
#: numbers of the client's system, which may be macOS.
_STANDARD_SIGNALS: Final = (
    "HUP", "INT", "QUIT", "ILL", "TRAP", "ABRT", "BUS", "FPE", "KILL", "USR1", "SEGV", "USR2", "PIPE", "ALRM", "TERM",
    "STKFLT", "CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "XCPU", "XFSZ", "VTALRM", "PROF", "WINCH", "IO",
    "PWR", "SYS",
)  # fmt: skip
_SIGNALS: Final = {name: number for number, name in enumerate(_STANDARD_SIGNALS, 1)}
_SIGNALS.update(IOT=6, CLD=17, POLL=29, RTMIN=34, RTMAX=64)


def capability_name(text: str) -> str:
    """Returns a capability's name in upper case and without the optional ``CAP_`` prefix."""
    return text.upper().removeprefix("CAP_")


def signal_number(text: str) -> int:
    """Returns the number of a signal such as TERM, SIGTERM, 15 or RTMIN+1, or 0 if there is no such signal."""
    name = text.upper().removeprefix("SIG")
    if realtime := re.fullmatch(r"RTMIN\+([0-9]{1,2})|RTMAX-([0-9]{1,2})", name):
        number = _SIGNALS["RTMIN"] + int(realtime[1]) if realtime[1] else _SIGNALS["RTMAX"] - int(realtime[2])
    else:
        number = int(text) if is_decimal(text) else _SIGNALS.get(name, 0)
    return number if 0 < number <= _SIGNALS["RTMAX"] else 0


def is_supported_log_option(driver: str, option: str) -> bool:
    """Returns whether an option has an effect with a log driver."""
    return option in ("max-size", "max-file") or (driver, option) == ("journald", "tag")


def log_limits(driver: LogDriver, automatic_files: int = defaults.LOG_MAX_FILES) -> tuple[int, int] | None:
    """Returns (maximum size of a log file in bytes, number of files) for a task's log rotation.

    The result is None if the log driver is ``none``. Both values are reduced, if necessary, to fit a node's limits.
    `automatic_files` is the number of files if neither ``max-size`` nor ``max-file`` is set.

    Raises:
        ValueError: the driver or an option is not valid.
    """
    if driver.name and driver.name not in LOG_DRIVERS:
        raise ValueError(f"log driver {driver.name} is unknown; use json-file, local, journald or none")
    if driver.name == "journald" and (problem := tag_problem(driver.options.get("tag", ""))):
        raise ValueError(problem)
    if driver.name == "none":
        return None
    size_bytes = defaults.LOG_MAX_SIZE_BYTES
    files = automatic_files
    if (size := driver.options.get("max-size", "")) not in UNSET_LOG_OPTION:
        files = defaults.LOG_MAX_FILES
        try:
            size_bytes = parse_size_bytes(size)
        except ValueError as error:
            raise ValueError(f"log option max-size {size!r} is not valid: {error}") from None
        if not size_bytes:
            raise ValueError(f"log option max-size {size!r} is not valid: it must be positive")
    if (count := driver.options.get("max-file", "")) not in UNSET_LOG_OPTION:
        if not is_decimal(count) or not int(count):
            raise ValueError(f"log option max-file {count!r} is not valid: use a number such as 3")
        files = min(int(count), defaults.LOG_FILES_LIMIT)
    total_bytes = min(size_bytes * files, defaults.LOG_TOTAL_BYTES)
    # Each rotation renames every file while the node's other tasks wait, so allow at most one rename per KiB of log.
    files = min(files, max(_FEW_LOG_FILES, math.isqrt(total_bytes // 1024)))
    return total_bytes // files, files


def tmpfs_option(option: str) -> str:
    """Validates one option of a tmpfs mount, and returns it in the kernel's notation.

    Sizes such as ``10mb`` and ``1.5g``, which the kernel does not accept, are converted to bytes.

    Raises:
        ValueError: a tmpfs has no such option, or its value is not valid.
    """
    name, _, value = option.partition("=")
    if option in TMPFS_FLAGS or (name in TMPFS_VALUES and re.fullmatch(TMPFS_VALUES[name], value)):
        return option
    if name == "size":
        return f"size={parse_size_bytes(value)}"
    raise ValueError("a tmpfs takes options such as noexec, size=64m, mode=1777 and uid=1000")


def setting_problems(task: TaskSpec) -> Iterator[str]:
    """Yields an error message for each setting of a task that is invalid, so that no node could apply it."""
    try:
        log_limits(task.log_driver)
    except ValueError as error:
        yield str(error)
    container = task.container
    if container.image and (reason := image_reference_problem(container.image)):
        yield f"{container.image!r} is not a valid image reference: {reason}"
    yield from (problem for _, problem in variable_problems(container))
    yield from _process_problems(container)
    yield from _command_problems(container)
    yield from _address_problems(container)
    yield from _isolation_problems(task)
    yield from _limit_problems(task.resources.limits)


def _process_problems(container: ContainerSpec) -> Iterator[str]:
    if container.stop_signal and not signal_number(container.stop_signal):
        yield f"stop signal {container.stop_signal!r} is unknown; use a name such as SIGTERM"
    if container.user.count(":") > 1:
        yield f"{container.user!r} is not a valid user: write USER or USER:GROUP"
    for group in container.groups:
        if group.isdecimal() and int(group) >= MAX_UINT32:
            yield f"group ID {group} is too large: the limit is {MAX_UINT32 - 1}"
    for name in (*container.cap_add, *container.cap_drop):
        if name.upper() != "ALL" and capability_name(name) not in CAPABILITIES:
            yield f"capability {name} does not exist; see capabilities(7) for the names"
    for ulimit in container.ulimits:
        if not ulimit.name.isascii() or ulimit.name.lower() not in ULIMITS:
            yield f"ulimit {ulimit.name!r} does not exist; use a name such as nofile"
        elif ulimit.hard >= 0 and not 0 <= ulimit.soft <= ulimit.hard:
            yield f"ulimit {ulimit.name}: the soft limit is above the hard one"
    for rule in container.device_cgroup_rules:
        if not DEVICE_RULE.fullmatch(rule):
            yield f"{rule!r} is not a valid device rule; write c 189:* rwm"


def _command_problems(container: ContainerSpec) -> Iterator[str]:
    hooks = (*container.post_start, *container.pre_stop)
    command = container.entrypoint or container.args
    if container.entrypoint_set and command[:1] == [""]:
        yield "the name of the program is empty: to clear the image's entrypoint, use an empty list"
    if not all(hook.command for hook in hooks):
        yield "a hook needs a command to run"
    for directory in (container.working_dir, *(hook.working_dir for hook in hooks)):
        if directory and not directory.startswith("/"):
            yield f"working directory {directory!r} is not an absolute path"


def _address_problems(container: ContainerSpec) -> Iterator[str]:
    addresses = (entry.address for entry in container.hosts if entry.address != HOST_GATEWAY)
    for what, texts in (("name server", container.dns.nameservers), ("extra host", addresses)):
        for text in texts:
            try:
                ipaddress.ip_address(text)
            except ValueError:
                yield f"{what} {text!r} is not a valid IP address"


def seccomp_problem(profile: str | bytes) -> str:
    """Returns why a text is not a seccomp profile in Docker's format, or an empty string.

    Only the JSON syntax and the default action are checked here. Nodes check the profile's rules.
    """
    try:
        parsed = json.loads(profile)
    except (ValueError, RecursionError) as error:
        return f"invalid JSON: {error}"
    has_default = isinstance(parsed, dict) and isinstance(parsed.get("defaultAction"), str)
    return "" if has_default else "it has no defaultAction"


def _isolation_problems(task: TaskSpec) -> Iterator[str]:
    container = task.container
    namespaces = container.namespaces
    seccomp = container.privileges.seccomp
    for field, mode in namespaces.ListFields():
        is_network_mode = field.name == "network" and (mode == "none" or sidecar_target(task))
        if mode not in ("private", "host") and not is_network_mode:
            yield f"{field.name} namespace {mode!r} is not supported: use host or private"
    if namespaces.network in ("host", "none") and task.networks:
        yield f"the network {namespaces.network} cannot be combined with others"
    if namespaces.user == "private" and container.privileges.privileged:
        yield "privileged cannot be combined with userns"
    if namespaces.uts == "host" and (container.hostname or container.domainname):
        yield "a task cannot change the node's hostname: remove the hostname or uts: host"
    if seccomp not in ("", "unconfined") and (reason := seccomp_problem(seccomp)):
        yield f"the seccomp profile is not valid: {reason}"
    yield from filter(None, map(request_problem, container.device_requests))
    for device in container.devices:
        if not posixpath.normpath(device.host_path).strip("/"):
            yield "/ is not a valid device: name a device, or a directory in /dev"
        if set(device.permissions) - set("rwm"):
            yield f"{device.permissions!r} is not a valid set of permissions for a device: write rwm"


def _limit_problems(limits: Limits) -> Iterator[str]:
    if limits.cpuset and not CPUSET.fullmatch(limits.cpuset):
        yield f"{limits.cpuset!r} is not a valid CPU set: write 0-3,7"
    if limits.memory_swap_bytes > 0 and not limits.memory_bytes:
        yield "a swap limit requires a memory limit"
    elif 0 < limits.memory_swap_bytes < limits.memory_bytes:
        yield "memswap_limit is below the memory limit: it is memory plus swap"
