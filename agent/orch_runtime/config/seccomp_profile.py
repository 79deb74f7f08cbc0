"""Resolves a Docker or Podman seccomp profile to the filter of one container.

A profile serves many containers and hosts, so its rules may depend on capabilities, architecture or kernel
version (`includes`, `excludes`). Unknown keys are rejected, because ignoring them could silently weaken the filter.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Annotated, Any

from msgspec import Meta, Struct

from orch_runtime.config.documents import Text, read_document
from orch_runtime.config.seccomp import Errno, Filter, Rule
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
_Architectures = Annotated[tuple[Text, ...], Meta(max_length=32)]


class _ArchitectureFamily(Struct, forbid_unknown_fields=True, rename="camel"):
    architecture: Text
    sub_architectures: _Architectures = ()


class _Profile(Struct, forbid_unknown_fields=True, rename="camel"):
    default_action: Text
    default_errno_ret: Errno | None = None
    flags: Annotated[tuple[Text, ...], Meta(max_length=16)] = ()
    architectures: _Architectures | None = None
    arch_map: Annotated[list[_ArchitectureFamily], Meta(max_length=64)] | None = None
    #: The rules, still unparsed. A rule is validated in full only if it applies, so a rule for other hosts may use
    #: features that orch does not support.
    syscalls: Annotated[tuple[dict[str, Any], ...], Meta(max_length=MAX_RULES)] = ()


class _Conditions(Struct, frozen=True, forbid_unknown_fields=True, rename="camel"):
    caps: Annotated[tuple[Text, ...], Meta(max_length=64)] = ()
    arches: Annotated[tuple[Text, ...], Meta(max_length=64)] = ()
    min_kernel: Annotated[str, Meta(pattern=r"^\d{1,4}\.\d{1,4}(\.\d+)?$")] | None = None


class _RuleConditions(Struct):
    includes: _Conditions = _Conditions()
    excludes: _Conditions = _Conditions()


@dataclass(frozen=True)
class Host:
    """The properties of a host that the conditions in a seccomp profile can test.

    `machine` is the architecture from uname(2), and `kernel` is the kernel version as (major, minor).
    """

    machine: str
    kernel: tuple[int, int]

    @classmethod
    def local(cls) -> Host:
        """Returns the architecture and kernel version of this machine."""
        system = os.uname()
        return cls.from_uname(system.machine, system.release)

    @classmethod
    def from_uname(cls, machine: str, release: str) -> Host:
        """Builds a Host from the machine and release fields of uname(2).

        An unparsable release counts as version 0.0.
        """
        found = re.match(r"(\d+)\.(\d+)", release)
        return cls(machine, (int(found[1]), int(found[2])) if found else (0, 0))


def read_profile(text: str, path: str = "seccomp") -> dict[str, object]:
    """Parses the JSON text of a seccomp profile into a dict. `path` names the profile in error messages.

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


def resolve_profile(
    document: Mapping[str, object], capabilities: Collection[str], host: Host, path: str = "seccomp"
) -> Filter:
    """Builds a container's seccomp filter from the rules of a profile that apply to its capabilities and host.

    Raises:
        InvalidConfig: The profile is invalid.
    """
    profile = read_document(document, _Profile, path)
    if profile.arch_map is not None and profile.architectures is not None:
        raise InvalidConfig(f"{path}.archMap", "cannot be combined with architectures")
    rules = []
    for position, entry in enumerate(profile.syscalls):
        where = f"{path}.syscalls[{position}]"
        conditions = read_document(entry, _RuleConditions, where)
        is_included = all(_matches(conditions.includes, capabilities, host))
        is_excluded = any(_matches(conditions.excludes, capabilities, host))
        if is_included and not is_excluded:
            rules.append(_rule(entry, where))
    architectures = _architectures(profile, host)
    return Filter(profile.default_action, profile.default_errno_ret, profile.flags, architectures, tuple(rules))


def _architectures(profile: _Profile, host: Host) -> tuple[str, ...]:
    if profile.arch_map is None:
        return profile.architectures or _ARCHITECTURES[host.machine]
    native = _ARCHITECTURES[host.machine][0]
    compatible = {family.architecture: family.sub_architectures for family in profile.arch_map}
    return (native, *compatible.get(native, ()))


def _rule(entry: Mapping[str, object], where: str) -> Rule:
    fields = {key: value for key, value in entry.items() if key not in ("includes", "excludes", "comment")}
    # Older profiles have one rule for each system call, with `name` instead of `names`.
    if fields.get("name") is not None:
        if fields.get("names") is not None:
            raise InvalidConfig(f"{where}.name", "cannot be combined with names")
        fields["names"] = [fields.pop("name")]
    return read_document(fields, Rule, where)


def _matches(conditions: _Conditions, capabilities: Collection[str], host: Host) -> list[bool]:
    """Evaluates the `includes` or `excludes` of a seccomp rule, and returns one Boolean for each condition.

    A condition tests a capability of the container, the host's architecture or its minimum kernel version.
    """
    matches = [name in capabilities for name in conditions.caps]
    if conditions.arches:
        matches.append(_GO_ARCHITECTURE[host.machine] in conditions.arches)
    if conditions.min_kernel:
        major, minor = conditions.min_kernel.split(".")[:2]
        matches.append(host.kernel >= (int(major), int(minor)))
    return matches
