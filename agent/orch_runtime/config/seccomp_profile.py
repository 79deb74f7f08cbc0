"""Resolves a Docker or Podman seccomp profile to the `linux.seccomp` of one container.

A profile extends `linux.seccomp` with `archMap` and with rules that depend on capabilities, architecture or kernel
version (`includes`, `excludes`). Unknown keys are rejected, because ignoring them could silently weaken the filter.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from orch_runtime.config.reader import ConfigReader
from orch_runtime.errors import InvalidConfig

#: Maps uname(2) machine names to the Go architecture names that profiles use in conditions.
_GO_ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64", "riscv64": "riscv64"}
#: The native and compatible architectures of each machine type.
_ARCHITECTURES = {
    "x86_64": ("SCMP_ARCH_X86_64", "SCMP_ARCH_X86"),
    "aarch64": ("SCMP_ARCH_AARCH64", "SCMP_ARCH_ARM"),
    "riscv64": ("SCMP_ARCH_RISCV64",),
}
#: The `security_opt` value that disables filtering.
UNCONFINED = "unconfined"
MAX_PROFILE_BYTES = 128 << 10
MAX_RULES = 4096
MAX_NAMES = 2048


@dataclass(frozen=True)
class Host:
    """The host properties that conditions test: the uname(2) machine and the kernel version as (major, minor)."""

    machine: str
    kernel: tuple[int, int]

    @classmethod
    def local(cls) -> Host:
        """Returns the local host."""
        system = os.uname()
        return cls.from_uname(system.machine, system.release)

    @classmethod
    def from_uname(cls, machine: str, release: str) -> Host:
        """Builds a host from uname(2) fields. An unparsable release counts as 0.0."""
        found = re.match(r"(\d+)\.(\d+)", release)
        return cls(machine, (int(found[1]), int(found[2])) if found else (0, 0))


def read_profile(text: str, path: str = "seccomp") -> dict[str, object]:
    """Parses a profile.

    Raises:
        InvalidConfig: The text is too large or is not a JSON object.
    """
    if len(text) > MAX_PROFILE_BYTES:
        raise InvalidConfig(path, f"the profile has {len(text)} bytes; the limit is {MAX_PROFILE_BYTES}")
    try:
        profile = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise InvalidConfig(path, f"cannot be read as JSON: {error}") from error
    if not isinstance(profile, dict):
        raise InvalidConfig(path, f"must be an object, not {type(profile).__name__}")
    return profile


def native_architectures(machine: str) -> list[str]:
    """Returns the architectures that a machine can run, starting with the native one."""
    return list(_ARCHITECTURES[machine])


def resolve_profile(
    profile: Mapping[str, object], capabilities: Collection[str], host: Host, path: str = "seccomp"
) -> dict[str, Any]:
    """Returns the `linux.seccomp` for a container with these capabilities on this host.

    Raises:
        InvalidConfig: The profile is invalid.
    """
    top = ConfigReader(profile, path)
    resolved: dict[str, Any] = {"defaultAction": top.text("defaultAction")}
    if top.has("defaultErrnoRet"):
        resolved["defaultErrnoRet"] = top.integer("defaultErrnoRet", 0, 4095)
    if top.has("flags"):
        resolved["flags"] = top.texts("flags", 16)
    resolved["architectures"] = _architectures(top, host)
    resolved["syscalls"] = [
        _rule(rule) for rule in top.readers("syscalls", MAX_RULES) if _applies(rule, capabilities, host)
    ]
    top.finish()
    return resolved


def _architectures(top: ConfigReader, host: Host) -> list[str]:
    if top.has("archMap") and top.has("architectures"):
        raise top.fail("archMap", "cannot be combined with architectures")
    if not top.has("archMap"):
        return top.texts("architectures", 32) or native_architectures(host.machine)
    own = native_architectures(host.machine)
    found = own[:1]
    for entry in top.readers("archMap", 64):
        name, others = entry.text("architecture"), entry.texts("subArchitectures", 32)
        entry.finish()
        if name == own[0]:
            found = [name, *others]
    return found


def _rule(rule: ConfigReader) -> dict[str, Any]:
    if rule.has("name") and rule.has("names"):
        raise rule.fail("name", "cannot be combined with names")
    names = [rule.text("name")] if rule.has("name") else rule.texts("names", MAX_NAMES)
    if not names:
        raise rule.fail("names", "must name at least one system call")
    resolved: dict[str, Any] = {"names": names, "action": rule.text("action")}
    if rule.has("errnoRet"):
        resolved["errnoRet"] = rule.integer("errnoRet", 0, 4095)
    rule.ignore("comment")
    resolved["args"] = [_argument(entry) for entry in rule.readers("args", 64)]
    rule.finish()
    return resolved


def _argument(entry: ConfigReader) -> dict[str, Any]:
    resolved = {
        "index": entry.integer("index", 0, 5),
        "value": entry.integer("value", 0, (1 << 64) - 1, 0),
        "valueTwo": entry.integer("valueTwo", 0, (1 << 64) - 1, 0),
        "op": entry.text("op"),
    }
    entry.finish()
    return resolved


def _applies(rule: ConfigReader, capabilities: Collection[str], host: Host) -> bool:
    """Returns whether all of a rule's `includes` and none of its `excludes` match."""
    includes, excludes = rule.reader("includes"), rule.reader("excludes")
    included_caps, excluded_caps = includes.texts("caps", 64), excludes.texts("caps", 64)
    arch = _GO_ARCHITECTURE[host.machine]
    included_arches, excluded_arches = includes.texts("arches", 64), excludes.texts("arches", 64)
    newer, older = _kernel(includes), _kernel(excludes)
    includes.finish()
    excludes.finish()
    return (
        all(name in capabilities for name in included_caps)
        and not any(name in capabilities for name in excluded_caps)
        and (not included_arches or arch in included_arches)
        and arch not in excluded_arches
        and (newer is None or host.kernel >= newer)
        and (older is None or host.kernel < older)
    )


def _kernel(conditions: ConfigReader) -> tuple[int, int] | None:
    if not conditions.has("minKernel"):
        return None
    text = conditions.text("minKernel")
    found = re.fullmatch(r"(\d{1,4})\.(\d{1,4})(?:\.\d+)?", text)
    if not found:
        raise conditions.fail("minKernel", f"{text!r} must be a version such as 4.8")
    return int(found[1]), int(found[2])
