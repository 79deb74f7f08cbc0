"""Converts `linux.resources` of an OCI config to limits."""

from __future__ import annotations

from orch_runtime.config.reader import ConfigReader
from orch_runtime.plan import LimitsPlan

_MAX = 1 << 62
MIN_MEMORY_BYTES = 4 * 1024 * 1024
_THROTTLES = {
    "throttleReadBpsDevice": "rbps",
    "throttleWriteBpsDevice": "wbps",
    "throttleReadIOPSDevice": "riops",
    "throttleWriteIOPSDevice": "wiops",
}


def _device_rules(resources: ConfigReader) -> list[str]:
    """Returns rules as "allow c 1:3 rwm" / "deny a *:* rwm", in the order given."""
    rules: list[str] = []
    for rule in resources.readers("devices"):
        kind = rule.text("type", "a") or "a"
        if kind not in ("a", "b", "c"):
            raise rule.fail("type", f"must be a, b or c, not {kind!r}")
        major = rule.integer("major", -1, 1 << 31, -1)
        minor = rule.integer("minor", -1, 1 << 31, -1)
        access = rule.text("access", "rwm") or "rwm"
        if not set(access) <= set("rwm"):
            raise rule.fail("access", f"may contain only r, w and m, not {access!r}")
        verb = "allow" if rule.boolean("allow") else "deny"
        rule.finish()
        numbers = f"{'*' if major < 0 else major}:{'*' if minor < 0 else minor}"
        rules.append(f"{verb} {kind} {numbers} {access}")
    return rules


def _read_cpu(cpu: ConfigReader, limits: LimitsPlan) -> None:
    if cpu.has("shares"):
        limits["cpu_shares"] = cpu.integer("shares", 2, 262144)
    if cpu.has("quota"):
        limits["cpu_quota_us"] = cpu.integer("quota", -1, _MAX)
        limits["cpu_period_us"] = cpu.integer("period", 1000, 1_000_000, 100_000)
        if 0 <= limits["cpu_quota_us"] < 1000:
            raise cpu.fail("quota", f"must be at least 1000 us, not {limits['cpu_quota_us']}")
    elif cpu.has("period"):
        limits["cpu_period_us"] = cpu.integer("period", 1000, 1_000_000)
    if cpu.has("cpus"):
        limits["cpus"] = cpu.text("cpus")
    if cpu.has("mems"):
        limits["memory_nodes"] = cpu.text("mems")
    cpu.finish()


def _read_block_io(block: ConfigReader, limits: LimitsPlan) -> None:
    """Reads `blockIO`. Weights range from 10 to 1000 as in cgroup v1, and 0 means unset."""
    weight = block.integer("weight", 0, 1000, 0)
    if weight:
        limits["block_weight"] = block.integer("weight", 10, 1000)
    requested: list[list[str | int]] = []
    for key, word in (("weightDevice", "weight"), *_THROTTLES.items()):
        for entry in block.readers(key, 256):
            device = f"{entry.integer('major', 0, 1 << 31)}:{entry.integer('minor', 0, 1 << 31)}"
            value = entry.integer("weight", 10, 1000) if word == "weight" else entry.integer("rate", 0, _MAX)
            entry.finish()
            requested.append([device, word, value])
    if requested:
        limits["block_devices"] = requested
    block.finish()


def read_limits(resources: ConfigReader) -> LimitsPlan:
    """Reads the limits. As in the OCI specification, 0 or -1 means unlimited."""
    limits: LimitsPlan = {}
    memory = resources.reader("memory")
    memory_bytes = memory.integer("limit", -1, _MAX, 0)
    swap_bytes = memory.integer("swap", -1, _MAX, 0)
    if memory_bytes > 0:
        if memory_bytes < MIN_MEMORY_BYTES:
            raise memory.fail("limit", f"must be at least {MIN_MEMORY_BYTES} bytes, or no program can start")
        limits["memory_bytes"] = memory_bytes
        # As in Docker, this is memory plus swap and defaults to twice the memory limit.
        limits["memory_swap_bytes"] = swap_bytes or memory_bytes * 2
        if 0 < swap_bytes < memory_bytes:
            raise memory.fail("swap", f"is memory plus swap, so it must be at least the memory limit {memory_bytes}")
    elif memory_bytes < 0:
        limits["memory_bytes"] = -1
        limits["memory_swap_bytes"] = -1
    elif swap_bytes > 0:
        raise memory.fail("swap", "needs linux.resources.memory.limit as well")
    if memory.has("reservation"):
        limits["memory_reservation_bytes"] = memory.integer("reservation", -1, _MAX)
    memory.finish()
    _read_cpu(resources.reader("cpu"), limits)
    _read_block_io(resources.reader("blockIO"), limits)
    pids = resources.reader("pids")
    if pids.has("limit"):
        limits["pids_max"] = pids.integer("limit", -1, 1 << 22)
    pids.finish()
    rules = _device_rules(resources)
    if rules:
        limits["devices"] = rules
    resources.finish()
    return limits
