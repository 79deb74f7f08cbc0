"""Parses ``cap_add``, ``cap_drop``, ``sysctls``, ``privileged`` and ``security_opt``."""

import json
from typing import Final

from orch_compose.project import Project
from orch_compose.syntax.report import Cause
from orch_compose.syntax.view import MappingView
from orch_model.services.container_settings import CAPABILITIES, NAMESPACED_SYSCTL, capability_name, seccomp_problem
from orch_proto.types_pb2 import Privileges
from orch_support.text import did_you_mean

#: The maximum size of a seccomp profile. It matches the node's limit in orch_runtime.config.seccomp_profile.
MAX_PROFILE_BYTES: Final = 128 << 10


def read_capabilities(service: MappingView, key: str) -> list[str]:
    """Parses ``cap_add`` or ``cap_drop`` into Linux capability names, in upper case and without the ``CAP_`` prefix."""
    result = []
    for word in service.unique_strings(key):
        name = capability_name(word)
        if name != "ALL" and name not in CAPABILITIES:
            service.error(
                key, f"{word!r} is not a valid capability", "Linux does not define it", did_you_mean(name, CAPABILITIES)
            )
        result.append(name)
    return list(dict.fromkeys(result))


def read_sysctls(service: MappingView) -> dict[str, str]:
    """Parses a service's ``sysctls``.

    A sysctl that is not namespaced is an error, as it would affect the whole node.
    """
    result = {}
    for name, value in service.pairs("sysctls").items():
        if not NAMESPACED_SYSCTL.fullmatch(name) or value is None:
            why = "it has no value" if value is None else "it is not namespaced and would affect the whole node"
            service.error(
                "sysctls",
                f"{name!r} cannot be set",
                why,
                "allowed: net.*, kernel.shm*, kernel.msg*, kernel.sem, fs.mqueue.*",
            )
            continue
        result[name] = value
    return result


def read_privileges(service: MappingView, project: Project) -> Privileges | None:
    """Parses ``privileged`` and ``security_opt``."""
    result = Privileges(privileged=service.boolean("privileged") or False, allow_new_privileges=True)
    for word in service.unique_strings("security_opt"):
        name, _, value = word.replace("=", ":", 1).partition(":")
        if name == "no-new-privileges":
            if value not in ("", "true", "false"):
                service.error("security_opt", f"{word!r} is not valid", "no-new-privileges takes true or false")
            result.allow_new_privileges = value == "false"
        elif name == "apparmor":
            if not value or not value.isprintable():
                service.error(
                    "security_opt", f"{word!r} does not name a profile", "apparmor takes a name or unconfined"
                )
            result.apparmor = value
        elif name in ("label", "systempaths"):
            service.warn("security_opt", f"{word!r} has no effect", "orch sets no such profile")
        elif name == "seccomp" and value == "unconfined":
            result.seccomp = "unconfined"
        elif name == "seccomp" and value == "builtin":
            result.seccomp = ""
        elif name == "seccomp":
            result.seccomp = _seccomp_profile(service, value, project)
        else:
            known = ("no-new-privileges", "seccomp", "apparmor", "label", "systempaths")
            service.warn(
                "security_opt",
                f"{word!r} is not known and is ignored",
                f"known: {', '.join(known)}",
                did_you_mean(name, known),
            )
    return result if result.ByteSize() else None


def _seccomp_profile(service: MappingView, name: str, project: Project) -> str:
    """Reads the seccomp profile file `name`, and returns it as compact JSON, or "" after reporting a problem.

    The profile's rules are validated later, by the node.
    """
    full = project.path(name) if name else ""
    try:
        data = project.inputs.read_file(full, MAX_PROFILE_BYTES) if full else b""
    except OSError as error:
        unavailable = service.warn if project.check_only else service.error
        unavailable(
            "security_opt",
            f"cannot read the seccomp profile {full}",
            error.strerror or str(error),
            cause=Cause.UNREADABLE_FILE,
        )
        return ""
    hint = "name a file in Docker's format, or unconfined"
    if len(data) > MAX_PROFILE_BYTES:
        service.error("security_opt", f"{full} is too large", f"the limit is {MAX_PROFILE_BYTES} bytes")
        return ""
    if reason := seccomp_problem(data):
        service.error("security_opt", f"{full or 'an empty name'} is not a valid seccomp profile", reason, hint)
        return ""
    return json.dumps(json.loads(data), separators=(",", ":"))
