"""Builds the part of a container's plan that describes its process: the command, user, capabilities and rlimits."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence

from orch_runtime.capabilities import NUMBERS, capability_mask, last_capability
from orch_runtime.config.checks import MAX_ID, check_count, check_no_nul, check_range, normal_path
from orch_runtime.config.container import ContainerConfig
from orch_runtime.config.seccomp import compile_filter
from orch_runtime.errors import InvalidConfig
from orch_runtime.plan import CapabilityPlan, ProcessPlan, UserPlan

#: The names of the rlimits, in the order of their numbers (include/uapi/asm-generic/resource.h).
_RLIMITS = (
    "cpu", "fsize", "data", "stack", "core", "rss", "nproc", "nofile", "memlock", "as", "locks", "sigpending",
    "msgqueue", "nice", "rtprio", "rttime",
)  # fmt: skip
_RLIM_INFINITY = (1 << 64) - 1
_MAX_ENTRIES = 65536


def process_plan(config: ContainerConfig, user: str, groups: Sequence[str]) -> ProcessPlan:
    """Validates a container's command, environment, user and confinement, and returns that part of its plan.

    The seccomp filter is compiled here. Raises InvalidConfig if a setting is invalid.
    """
    check_count("command", config.args, _MAX_ENTRIES)
    check_no_nul("command", *config.args)
    if not config.args or not config.args[0]:
        raise InvalidConfig("command", "must name a program")
    check_environment(config.env)
    plan: ProcessPlan = {
        "args": list(config.args),
        "env": list(config.env),
        "cwd": normal_path("working_dir", config.cwd),
        "user": _user(user, config.additional_gids, groups),
        "capabilities": _capabilities(config.capabilities),
        "no_new_privileges": config.no_new_privileges,
        "rlimits": _rlimits(config.rlimits),
        "seccomp": None,
    }
    if config.apparmor_profile:
        check_no_nul("AppArmor profile", config.apparmor_profile)
        plan["apparmor"] = config.apparmor_profile
    if config.seccomp is not None:
        program, flags = compile_filter(config.seccomp)
        plan["seccomp"] = {"program": base64.b64encode(program).decode(), "flags": flags}
    if config.user_namespace:
        check_range("first ID of the user namespace", config.user_namespace["first"], 0, MAX_ID)
        check_range("size of the user namespace", config.user_namespace["size"], 1, MAX_ID + 1)
        plan["userns"] = config.user_namespace
    return plan


def check_environment(entries: Sequence[str]) -> None:
    """Checks that each environment entry has the form `NAME=value`, and raises InvalidConfig otherwise.

    The error gives only the entry's position, because its text may be secret.
    """
    check_count("environment", entries, _MAX_ENTRIES)
    for position, entry in enumerate(entries):
        where = f"environment[{position}]"
        check_no_nul(where, entry)
        if "=" not in entry or entry.startswith("="):
            raise InvalidConfig(where, "must have the form NAME=value")


def _user(name: str, gids: Sequence[int], groups: Sequence[str]) -> UserPlan:
    check_count("group_add", gids, _MAX_ENTRIES)
    for gid in gids:
        check_range("group_add", gid, 0, MAX_ID)
    check_no_nul("user", name)
    if name.count(":") > 1 or name.startswith(":"):
        raise InvalidConfig("user", f"{name!r} must be 'user' or 'user:group'")
    return {"name": name, "uid": 0, "gid": 0, "additional_gids": list(gids), "groups": list(groups), "umask": 0o022}


def _capabilities(names: Sequence[str]) -> CapabilityPlan:
    for name in names:
        if name not in NUMBERS:
            raise InvalidConfig("capabilities", f"{name!r} is not a capability")
    known_to_kernel = (1 << (last_capability() + 1)) - 1
    mask = capability_mask(list(names)) & known_to_kernel
    # The inheritable and ambient sets stay empty, so that a non-root user cannot gain capabilities through a file's
    # inheritable set.
    return {"bounding": mask, "effective": mask, "permitted": mask, "inheritable": 0, "ambient": 0}


def _rlimits(limits: Mapping[str, tuple[int, int]]) -> list[list[int]]:
    """Validates a container's ulimits, and returns each as [resource number, soft, hard], with -1 for unlimited."""
    entries = []
    for name, values in sorted(limits.items()):
        where = f"ulimits.{name}"
        if name not in _RLIMITS:
            raise InvalidConfig(where, "is not a resource limit")
        soft, hard = (_RLIM_INFINITY if value < 0 else value for value in values)
        check_range(where, hard, 0, _RLIM_INFINITY)
        if soft > hard:
            raise InvalidConfig(where, f"{soft} is above the hard limit {hard}")
        signed = [-1 if value == _RLIM_INFINITY else value for value in (soft, hard)]
        entries.append([_RLIMITS.index(name), *signed])
    return entries
