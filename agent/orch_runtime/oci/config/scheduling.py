"""CPU scheduling, I/O priority, CPU affinity and NUMA memory policy."""

from __future__ import annotations

import os
import struct

from orch_kernel import calls
from orch_runtime.values import value

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

    from orch_runtime.config.reader import ConfigReader

_MACHINE = os.uname().machine
_SYS_IOPRIO_SET = {"x86_64": 251, "aarch64": 30, "riscv64": 30}[_MACHINE]
_SYS_SCHED_SETATTR = {"x86_64": 314, "aarch64": 274, "riscv64": 274}[_MACHINE]
_SYS_SET_MEMPOLICY = {"x86_64": 238, "aarch64": 237, "riscv64": 237}[_MACHINE]
_IOPRIO_WHO_PROCESS = 1
_IO_CLASSES = {"IOPRIO_CLASS_RT": 1, "IOPRIO_CLASS_BE": 2, "IOPRIO_CLASS_IDLE": 3}
# include/uapi/linux/sched.h
_POLICIES = {
    "SCHED_OTHER": 0, "SCHED_FIFO": 1, "SCHED_RR": 2, "SCHED_BATCH": 3, "SCHED_ISO": 4, "SCHED_IDLE": 5,
    "SCHED_DEADLINE": 6,
}  # fmt: skip
_REAL_TIME = ("SCHED_FIFO", "SCHED_RR")
_SCHEDULER_FLAGS = {
    "SCHED_FLAG_RESET_ON_FORK": 0x01, "SCHED_FLAG_RECLAIM": 0x02, "SCHED_FLAG_DL_OVERRUN": 0x04,
    "SCHED_FLAG_KEEP_POLICY": 0x08, "SCHED_FLAG_KEEP_PARAMS": 0x10, "SCHED_FLAG_UTIL_CLAMP_MIN": 0x20,
    "SCHED_FLAG_UTIL_CLAMP_MAX": 0x40,
}  # fmt: skip
# include/uapi/linux/mempolicy.h
MEMORY_MODES = {
    "MPOL_DEFAULT": 0, "MPOL_PREFERRED": 1, "MPOL_BIND": 2, "MPOL_INTERLEAVE": 3, "MPOL_LOCAL": 4,
    "MPOL_PREFERRED_MANY": 5, "MPOL_WEIGHTED_INTERLEAVE": 6,
}  # fmt: skip
MEMORY_FLAGS = {"MPOL_F_NUMA_BALANCING": 1 << 13, "MPOL_F_RELATIVE_NODES": 1 << 14, "MPOL_F_STATIC_NODES": 1 << 15}
_MAX_CPUS_OR_NODES = 4096
_MAX_TIME_NS = (1 << 64) - 1


@value
class SchedulingAttributes:
    """`process.scheduler` in the format of sched_setattr(2). Times are in nanoseconds."""

    policy: int
    nice: int
    priority: int
    flags: int
    runtime_ns: int
    deadline_ns: int
    period_ns: int


@value
class MemoryPolicy:
    """`linux.memoryPolicy` in the format of set_mempolicy(2). `nodes` is a bit mask."""

    mode: int
    nodes: int


def read_numbers(reader: ConfigReader, key: str) -> frozenset[int]:
    """Reads a list such as "0-3,7". Returns an empty set if the key is absent.

    Raises:
        InvalidConfig: The list is malformed.
    """
    text = reader.text(key, "")
    found: set[int] = set()
    for part in text.split(",") if text else ():
        low, dash, high = part.strip().partition("-")
        last = high if dash else low
        if not (low.isdigit() and last.isdigit() and int(low) <= int(last) < _MAX_CPUS_OR_NODES):
            raise reader.fail(
                key, f"{part!r} in {text!r} is not a number or a range such as 0-3 (below {_MAX_CPUS_OR_NODES})"
            )
        found.update(range(int(low), int(last) + 1))
    return frozenset(found)


def _flags(reader: ConfigReader, known: Mapping[str, int]) -> int:
    flags = 0
    for name in reader.texts("flags", 16):
        if name not in known:
            raise reader.fail("flags", f"{name!r} is not one of {', '.join(known)}")
        flags |= known[name]
    return flags


def _choice(reader: ConfigReader, key: str, known: Mapping[str, int]) -> int:
    name = reader.text(key)
    if name not in known:
        raise reader.fail(key, f"{name!r} is not one of {', '.join(known)}")
    return known[name]


def read_scheduler(process: ConfigReader) -> SchedulingAttributes | None:
    """Reads `process.scheduler`."""
    if not process.has("scheduler"):
        return None
    reader = process.reader("scheduler")
    policy = _choice(reader, "policy", _POLICIES)
    name = reader.text("policy")
    priority = reader.integer("priority", 0, 99, 0)
    times = [reader.integer(key, 0, _MAX_TIME_NS, 0) for key in ("runtime", "deadline", "period")]
    if priority and name not in _REAL_TIME:
        raise reader.fail("priority", f"does not apply to {name}: only SCHED_FIFO and SCHED_RR have priorities")
    if any(times) and name != "SCHED_DEADLINE":
        raise reader.fail("runtime", f"runtime, deadline and period do not apply to {name}")
    if name == "SCHED_DEADLINE" and not 0 < times[0] <= times[1] <= (times[2] or times[1]):
        raise reader.fail("runtime", "SCHED_DEADLINE requires 0 < runtime <= deadline <= period")
    scheduler = SchedulingAttributes(
        policy, reader.integer("nice", -20, 19, 0), priority, _flags(reader, _SCHEDULER_FLAGS), *times
    )
    reader.finish()
    return scheduler


def read_io_priority(process: ConfigReader) -> int | None:
    """Reads `process.ioPriority` in the format of ioprio_set(2)."""
    if not process.has("ioPriority"):
        return None
    reader = process.reader("ioPriority")
    priority = _choice(reader, "class", _IO_CLASSES) << 13 | reader.integer("priority", 0, 7, 0)
    reader.finish()
    return priority


def read_memory_policy(linux: ConfigReader) -> MemoryPolicy | None:
    """Reads `linux.memoryPolicy`."""
    if linux.raw.get("memoryPolicy") is None:
        linux.ignore("memoryPolicy")
        return None
    reader = linux.reader("memoryPolicy")
    mode = _choice(reader, "mode", MEMORY_MODES) | _flags(reader, MEMORY_FLAGS)
    nodes = sum(1 << number for number in read_numbers(reader, "nodes"))
    reader.finish()
    return MemoryPolicy(mode, nodes)


_ioprio_set = calls.syscall(calls.c_int, calls.c_int, calls.c_int)
_sched_setattr = calls.syscall(calls.c_int, calls.c_void_p, calls.c_uint)
_set_mempolicy = calls.syscall(calls.c_int, calls.c_void_p, calls.c_ulong)


def set_io_priority(priority: int) -> None:
    """Sets the I/O priority of this process."""
    if _ioprio_set(_SYS_IOPRIO_SET, _IOPRIO_WHO_PROCESS, 0, priority) < 0:
        calls.raise_errno("ioprio_set", f"process.ioPriority = {priority}")


def set_scheduler(scheduler: SchedulingAttributes) -> None:
    """Sets the scheduling policy of this process."""
    size = 48  # struct sched_attr, first version
    attributes = struct.pack(
        "=IIQiIQQQ", size, scheduler.policy, scheduler.flags, scheduler.nice, scheduler.priority,
        scheduler.runtime_ns, scheduler.deadline_ns, scheduler.period_ns,
    )  # fmt: skip
    buffer = calls.create_string_buffer(attributes, size)
    if _sched_setattr(_SYS_SCHED_SETATTR, 0, calls.addressof(buffer), 0) < 0:
        hint = "(real-time policies need a cgroup with a real-time budget)" if scheduler.priority else ""
        calls.raise_errno("sched_setattr", f"process.scheduler {hint}".rstrip())


def set_memory_policy(policy: MemoryPolicy) -> None:
    """Sets the NUMA memory policy of this process, which is preserved across execve."""
    mask = calls.create_string_buffer(policy.nodes.to_bytes(_MAX_CPUS_OR_NODES // 8, "little"), _MAX_CPUS_OR_NODES // 8)
    longest = policy.nodes.bit_length() + 1 if policy.nodes else 0
    address = calls.addressof(mask) if policy.nodes else 0
    if _set_mempolicy(_SYS_SET_MEMPOLICY, policy.mode, address, longest) < 0:
        calls.raise_errno("set_mempolicy", "linux.memoryPolicy")
