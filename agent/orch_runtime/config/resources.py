"""Checks a container's cgroup limits."""

from __future__ import annotations

from orch_runtime.config.checks import check_count, check_no_nul, check_range
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import LimitsPlan

_MAX = 1 << 62
MIN_MEMORY_BYTES = 4 * 1024 * 1024
MIN_CPU_QUOTA_US = 1000
MIN_CPU_SHARES, MAX_CPU_SHARES = 2, 262_144
#: The range of block I/O weights, as in cgroup v1.
_MIN_BLOCK_WEIGHT, _MAX_BLOCK_WEIGHT = 10, 1000
#: The most per-device I/O limits: a weight and four rates for each of 256 devices.
_MAX_BLOCK_LIMITS = 5 * 256


def check_limits(limits: LimitsPlan) -> None:
    """Validates a container's memory, CPU, block I/O and PID limits, where -1 means unlimited.

    Raises InvalidConfig if a limit is out of range or conflicts with another.
    """
    _check_memory(limits)
    _check_cpu(limits)
    _check_block_io(limits)
    check_range("pids limit", limits.get("pids_max", -1), -1, 1 << 22)


def _check_memory(limits: LimitsPlan) -> None:
    memory_bytes = limits.get("memory_bytes", -1)
    swap_bytes = limits.get("memory_swap_bytes", -1)
    check_range("memory limit", memory_bytes, -1, _MAX)
    check_range("memswap_limit", swap_bytes, -1, 2 * _MAX)
    check_range("memory reservation", limits.get("memory_reservation_bytes", -1), -1, _MAX)
    if 0 <= memory_bytes < MIN_MEMORY_BYTES:
        raise InvalidConfig("memory limit", f"must be at least {MIN_MEMORY_BYTES} bytes, or no program can start")
    if 0 <= swap_bytes < memory_bytes:
        raise InvalidConfig(
            "memswap_limit", f"is memory plus swap, so it must be at least the memory limit {memory_bytes}"
        )
    if swap_bytes > 0 and memory_bytes < 0:
        raise InvalidConfig("memswap_limit", "needs a memory limit as well")


def _check_cpu(limits: LimitsPlan) -> None:
    if "cpu_shares" in limits:
        check_range("cpu_shares", limits["cpu_shares"], MIN_CPU_SHARES, MAX_CPU_SHARES)
    if "cpu_period_us" in limits:
        check_range("cpu_period", limits["cpu_period_us"], 1000, 1_000_000)
    quota_us = limits.get("cpu_quota_us", -1)
    check_range("cpu_quota", quota_us, -1, _MAX)
    if 0 <= quota_us < MIN_CPU_QUOTA_US:
        raise InvalidConfig("cpu_quota", f"must be at least {MIN_CPU_QUOTA_US} us, not {quota_us}")
    check_no_nul("cpuset", limits.get("cpus", ""), limits.get("memory_nodes", ""))


def _check_block_io(limits: LimitsPlan) -> None:
    if "block_weight" in limits:
        check_range("blkio_config.weight", limits["block_weight"], _MIN_BLOCK_WEIGHT, _MAX_BLOCK_WEIGHT)
    entries = limits.get("block_devices", [])
    check_count("blkio_config", entries, _MAX_BLOCK_LIMITS)
    for device, kind, value in entries:
        if kind == "weight":
            check_range(f"blkio_config: weight of {device}", int(value), _MIN_BLOCK_WEIGHT, _MAX_BLOCK_WEIGHT)
        else:
            check_range(f"blkio_config: rate of {device}", int(value), 0, _MAX)
