"""Resolves users and groups in the container, and applies credentials, capabilities and resource limits."""

from __future__ import annotations

import binascii
import os
import resource

from orch_kernel import process as kernel
from orch_kernel.seccomp import load_filter
from orch_kernel.untrusted_files import open_confined
from orch_runtime.capabilities import NUMBERS
from orch_runtime.errors import SetupFailed

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.plan import ProcessPlan, UserPlan

_MAX_FILE_BYTES = 1 << 20
# The highest valid ID. setresuid(2) treats the next value as "keep the current ID", which would leave the process
# running as root.
_MAX_ID = (1 << 32) - 2
# Positions in a line of passwd(5) and of group(5).
_NAME, _ID = 0, 2
_PRIMARY_GID, _HOME = 3, 5
_MEMBERS = 3


def _lines(path: str) -> list[list[str]]:
    """Returns the fields of each line of a colon-separated file in the container, such as /etc/passwd.

    A missing, special or oversized file counts as empty.
    """
    root = os.open("/", os.O_PATH)
    try:
        fd = open_confined(root, path)
    # Another process holds a lease on the file. Treating it as empty would give the user the wrong groups.
    except BlockingIOError as error:
        raise SetupFailed(f"cannot read the container's {path}: {error.strerror}") from error
    except OSError:
        return []
    finally:
        os.close(root)
    try:
        if os.fstat(fd).st_size > _MAX_FILE_BYTES:
            return []
        text = os.read(fd, _MAX_FILE_BYTES).decode(errors="replace")
    finally:
        os.close(fd)
    return [line.split(":") for line in text.splitlines() if line and not line.startswith("#")]


def _number(text: str) -> int:
    """Parses a numeric user or group ID. Returns -1 if the text is not a valid ID."""
    is_short_number = text.isascii() and text.isdigit() and len(text) <= 10
    if is_short_number and int(text) <= _MAX_ID:
        return int(text)
    return -1


def _groups() -> list[list[str]]:
    return [entry for entry in _lines("/etc/group") if len(entry) > _ID]


def _unknown_group(name: str) -> SetupFailed:
    return SetupFailed(f"group {name!r} is not in the container's /etc/group; use an existing group or a numeric ID")


def _group_numbers(names: list[str]) -> list[int]:
    if not names:
        return []
    known = {entry[_NAME]: _number(entry[_ID]) for entry in _groups()}
    for name in names:
        if known.get(name, -1) < 0:
            raise _unknown_group(name)
    return [known[name] for name in names]


def _find_account(name: str, uid: int) -> list[str] | None:
    """Returns the fields of the container's /etc/passwd entry with this name, or else with this UID.

    An empty name and a UID of -1 match nothing. Returns None if there is no match.
    """
    accounts = [entry for entry in _lines("/etc/passwd") if len(entry) > _HOME]
    for entry in accounts:
        if name and entry[_NAME] == name:
            return entry
    for entry in accounts:
        if uid >= 0 and _number(entry[_ID]) == uid:
            return entry
    return None


def _find_gid(groups: list[list[str]], name_or_number: str) -> int:
    for entry in groups:
        if entry[_NAME] == name_or_number:
            return _number(entry[_ID])
    return _number(name_or_number)


def _memberships(groups: list[list[str]], user_name: str) -> list[int]:
    gids = []
    for entry in groups:
        is_member = len(entry) > _MEMBERS and user_name in entry[_MEMBERS].split(",")
        if is_member and _number(entry[_ID]) >= 0:
            gids.append(_number(entry[_ID]))
    return gids


def resolve_user(user: UserPlan) -> tuple[int, int, list[int], str]:
    """Resolves a container's user to (UID, GID, supplementary GIDs, home directory).

    Names are looked up in /etc/passwd and /etc/group of the current root, by Docker's rules. A numeric user that is not
    in /etc/passwd gets GID 0. Supplementary groups come from /etc/group unless a group was specified. They include the
    primary group, so that a setgid program cannot drop it.

    Raises:
        SetupFailed: A user or group name is unknown.
    """
    uid, gid = user["uid"], user["gid"]
    groups = [*user["additional_gids"], *_group_numbers(user["groups"])]
    user_name, _, group_name = user["name"].partition(":")
    number = _number(user_name or str(uid))
    account = _find_account(user_name, number)
    home = "/"
    if account is not None:
        home = account[_HOME] or "/"
    if not user_name:
        return uid, gid, list(dict.fromkeys([gid, *groups])), home
    if account is not None:
        uid, gid = _number(account[_ID]), _number(account[_PRIMARY_GID])
    elif number >= 0:
        uid, gid = number, 0
    else:
        raise SetupFailed(
            f"user {user_name!r} is not in the container's /etc/passwd; use an existing user or a numeric ID "
            f"up to {_MAX_ID}"
        )
    if uid < 0 or gid < 0:
        raise SetupFailed(f"the container's /etc/passwd has an invalid UID or GID for user {user_name!r}")
    known = _groups()
    if group_name:
        gid = _find_gid(known, group_name)
        if gid < 0:
            raise _unknown_group(group_name)
    elif account is not None:
        groups += _memberships(known, account[_NAME])
    return uid, gid, list(dict.fromkeys([gid, *groups])), home


def set_rlimits(rlimits: list[list[int]], warnings: list[str]) -> None:
    """Sets this process's rlimits from [resource number, soft, hard] entries.

    A limit that cannot be raised without CAP_SYS_RESOURCE is clamped to the current hard limit, and a message is added
    to `warnings`.
    """
    for number, soft, hard in rlimits:
        try:
            resource.setrlimit(number, (soft, hard))
        except PermissionError, ValueError:
            ceiling = resource.getrlimit(number)[1]
            clamped = ceiling if soft < 0 or soft > ceiling else soft
            resource.setrlimit(number, (clamped, ceiling))
            warnings.append(
                f"resource limit {number}: {soft}:{hard} lowered to {clamped}:{ceiling}: CAP_SYS_RESOURCE is missing"
            )


def _set_groups(groups: list[int], gid: int) -> None:
    try:
        os.setgroups(groups)
    except PermissionError:
        # A user namespace can deny setgroups despite CAP_SETGID (user_namespaces(7)). That is harmless if no other
        # groups are needed.
        if set(groups) - {gid}:
            raise
        has_setgid = kernel.effective_capabilities() & (1 << NUMBERS["CAP_SETGID"])
        if not has_setgid:
            raise


def confine(process: ProcessPlan, uid: int, gid: int, groups: list[int], last_capability: int) -> None:
    """Drops this process's privileges to the container's groups, GID, UID and capabilities.

    The steps are in the order that the kernel requires. If the container does not have no_new_privs, loading its
    seccomp filter needs CAP_SYS_ADMIN, so the filter is loaded first. Otherwise `load_deferred_filter` loads it later.
    """
    if not process["no_new_privileges"]:
        _load_seccomp(process)
    masks = process["capabilities"]
    kernel.drop_bounding(masks["bounding"], last_capability)
    _set_groups(groups, gid)
    os.setresgid(gid, gid, gid)
    if uid != 0:
        # Switching from root to another user would otherwise clear the permitted set.
        kernel.prctl(kernel.PR_SET_KEEPCAPS, 1)
    os.setresuid(uid, uid, uid)
    permitted = masks["permitted"]
    effective = masks["effective"]
    if uid != 0:
        # A non-root user keeps only ambient capabilities, because execve would drop the others anyway.
        permitted = masks["ambient"]
        effective = masks["ambient"]
    kernel.set_capabilities(effective, permitted, masks["inheritable"])
    kernel.set_ambient(masks["ambient"])
    if process["no_new_privileges"]:
        kernel.prctl(kernel.PR_SET_NO_NEW_PRIVS, 1)
    os.umask(process["user"]["umask"])


def load_deferred_filter(process: ProcessPlan) -> None:
    """Loads the container's seccomp filter, unless `confine` has already loaded it.

    Call this just before execve, so that as little of the runtime's code as possible runs under the filter.
    """
    if process["no_new_privileges"]:
        _load_seccomp(process)


def _load_seccomp(process: ProcessPlan) -> None:
    seccomp = process["seccomp"]
    if seccomp is not None:
        load_filter(binascii.a2b_base64(seccomp["program"]), seccomp["flags"])
