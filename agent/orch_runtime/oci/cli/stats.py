"""Container statistics for the `events` command, in runc's format."""

from __future__ import annotations

import os

from orch_runtime.cgroups.interface import read_file, read_number, read_table

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from orch_runtime.oci.cgroup import ContainerCgroup

# Maps output keys to cgroup v1 files.
_BLOCK_FILES = {
    "ioServiceBytesRecursive": "blkio.throttle.io_service_bytes_recursive",
    "ioServicedRecursive": "blkio.throttle.io_serviced_recursive",
}
_MEMORY_PARTS = {"usage": "memory", "swap": "memory.memsw", "kernel": "memory.kmem", "kernelTCP": "memory.kmem.tcp"}
_CPUSET_NUMBERS = (
    "cpu_exclusive", "mem_exclusive", "mem_hardwall", "memory_migrate", "memory_pressure", "memory_spread_page",
    "memory_spread_slab", "sched_load_balance", "sched_relax_domain_level",
)  # fmt: skip
_NETWORK_COLUMNS = (
    ("RxBytes", 0), ("RxPackets", 1), ("RxErrors", 2), ("RxDropped", 3),
    ("TxBytes", 8), ("TxPackets", 9), ("TxErrors", 10), ("TxDropped", 11),
)  # fmt: skip


def _numbers(path: str) -> list[int]:
    return [int(word) for word in read_file(path).split() if word.isdigit()]


def _processors(text: str) -> list[int]:
    """Expands a list such as 0-3,7."""
    found: list[int] = []
    for part in text.strip().split(",") if text.strip() else ():
        first, _, last = part.partition("-")
        found += range(int(first), int(last or first) + 1)
    return found


def _cpuset_v1(directory: str) -> dict[str, Any]:
    sets: dict[str, Any] = {name: _processors(read_file(f"{directory}/cpuset.{name}")) for name in ("cpus", "mems")}
    return {**sets, **{name: read_number(f"{directory}/cpuset.{name}") for name in _CPUSET_NUMBERS}}


def _block_v1(directory: str) -> dict[str, Any]:
    found: dict[str, Any] = {}
    for name, file in _BLOCK_FILES.items():
        entries = []
        for line in read_file(f"{directory}/{file}").splitlines():
            fields = line.split()
            if len(fields) == 3:
                major, _, minor = fields[0].partition(":")
                entries.append({"major": int(major), "minor": int(minor), "op": fields[1], "value": int(fields[2])})
        found[name] = entries
    return found


def _block_v2(directory: str) -> dict[str, Any]:
    sizes: list[dict[str, Any]] = []
    counts: list[dict[str, Any]] = []
    for line in read_file(f"{directory}/io.stat").splitlines():
        device, *fields = line.split()
        major, _, minor = device.partition(":")
        values = dict(field.partition("=")[::2] for field in fields)
        for entries, read, written in ((sizes, "rbytes", "wbytes"), (counts, "rios", "wios")):
            for operation, key in (("Read", read), ("Write", written)):
                number = int(values.get(key, 0))
                entries.append({"major": int(major), "minor": int(minor), "op": operation, "value": number})
    return {"ioServiceBytesRecursive": sizes, "ioServicedRecursive": counts}


def _memory_part(directory: str, prefix: str) -> dict[str, int]:
    return {
        "limit": read_number(f"{directory}/{prefix}.limit_in_bytes"),
        "usage": read_number(f"{directory}/{prefix}.usage_in_bytes"),
        "max": read_number(f"{directory}/{prefix}.max_usage_in_bytes"),
        "failcnt": read_number(f"{directory}/{prefix}.failcnt"),
    }


def _memory_v1(directory: str) -> dict[str, Any]:
    raw = read_table(f"{directory}/memory.stat")
    parts = {
        name: _memory_part(directory, prefix)
        for name, prefix in _MEMORY_PARTS.items()
        if os.path.exists(f"{directory}/{prefix}.usage_in_bytes")
    }
    return {"cache": raw.get("cache", 0), **parts, "raw": raw}


def _memory_v2(directory: str) -> dict[str, Any]:
    raw = read_table(f"{directory}/memory.stat")
    events = read_table(f"{directory}/memory.events")

    def part(prefix: str, failures: int) -> dict[str, int]:
        limit = read_number(f"{directory}/{prefix}.max")
        peak = read_number(f"{directory}/{prefix}.peak")
        usage = read_number(f"{directory}/{prefix}.current")
        return {"limit": (1 << 64) - 1 if limit < 0 else limit, "usage": usage, "max": peak, "failcnt": failures}

    swap = part("memory.swap", read_table(f"{directory}/memory.swap.events").get("max", 0))
    return {"cache": raw.get("file", 0), "usage": part("memory", events.get("max", 0)), "swap": swap, "raw": raw}


def _hugetlb(directory: str, version: int) -> dict[str, Any]:
    found = {}
    usage, peak, failures = (
        ("usage_in_bytes", "max_usage_in_bytes", "failcnt") if version == 1 else ("current", "max", "events")
    )
    for name in sorted(os.listdir(directory)) if directory and os.path.isdir(directory) else ():
        kind, _, rest = name.partition(".")
        size, _, what = rest.partition(".")
        if kind == "hugetlb" and what == usage:
            mount_point = f"{directory}/hugetlb.{size}"
            found[size] = {
                "usage": read_number(f"{mount_point}.{usage}"),
                "max": read_number(f"{mount_point}.{peak}") if version == 1 else 0,
                "failcnt": read_number(f"{mount_point}.{failures}"),
            }
    return found


def _network(pid: int) -> list[dict[str, Any]]:
    """Returns the counters of the interfaces in the container's network namespace."""
    interfaces = []
    for line in read_file(f"/proc/{pid}/net/dev").splitlines()[2:]:
        name, _, figures = line.partition(":")
        numbers = [int(word) for word in figures.split()]
        if len(numbers) >= 12 and name.strip() != "lo":
            counts: dict[str, Any] = {key: numbers[column] for key, column in _NETWORK_COLUMNS}
            interfaces.append({"Name": name.strip(), **counts})
    return interfaces


def stats_document(container_id: str, pid: int, cgroup: ContainerCgroup) -> dict[str, Any]:
    """Returns one line of `events`."""
    usage, version = cgroup.stats(), cgroup.backend.version
    cpu: dict[str, Any] = {
        "total": usage.get("cpu_usage_ns", 0),
        "kernel": usage.get("cpu_system_ns", 0),
        "user": usage.get("cpu_user_ns", 0),
    }
    data: dict[str, Any] = {
        "cpu": {
            "usage": cpu,
            "throttling": {
                "periods": usage.get("cpu_periods", 0),
                "throttledPeriods": usage.get("cpu_throttled_periods", 0),
                "throttledTime": usage.get("cpu_throttled_ns", 0),
            },
        },
        "pids": {"current": usage.get("pids_current", 0), "limit": usage.get("pids_limit", 0)},
    }
    if version == 1:
        account, cpuset, memory, block = (cgroup.directory(name) for name in ("cpuacct", "cpuset", "memory", "blkio"))
        cpu["percpu"] = _numbers(f"{account}/cpuacct.usage_percpu") if account else []
        data["cpuset"] = _cpuset_v1(cpuset) if cpuset else {}
        data["memory"] = _memory_v1(memory) if memory else {}
        data["blkio"] = _block_v1(block) if block else {}
    elif version == 2:
        data["memory"], data["blkio"] = _memory_v2(cgroup.directory("")), _block_v2(cgroup.directory(""))
    else:
        data["memory"] = {"usage": {"usage": usage.get("memory_usage_bytes", 0)}}
    data["hugetlb"] = _hugetlb(cgroup.directory("hugetlb"), version)
    data["network_interfaces"] = _network(pid)
    return {"type": "stats", "id": container_id, "data": data}
