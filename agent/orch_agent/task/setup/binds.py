"""Resolves a bind mount's source once, checks it against the node's policy, and mounts the checked path.

Containers can replace anything below a writable directory with a symlink at any time. To avoid that TOCTOU race, the
checked path contains no symlinks, and every later use opens it with ``RESOLVE_NO_SYMLINKS``. A symlink that is swapped
in afterwards makes the task fail.
"""

import os
import site
import sys
from collections.abc import Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from orch_agent.errors import TaskFailure
from orch_kernel import KernelError
from orch_kernel.mounts import open_target
from orch_model.access.permissions import allows_privilege, directories_of
from orch_model.access.privileges import (
    BIND,
    HOW_TO_LIFT,
    bind_privilege,
    first_denied,
    is_below,
    normal_path,
    paths_overlap,
    split_path,
)
from orch_model.access.risks import is_root_equivalent
from orch_model.access.teams import TeamsByName
from orch_model.volumes.short_syntax import PROPAGATIONS
from orch_proto import types_pb2 as types
from orch_proto.specs_pb2 import Team
from orch_runtime.config import Mount

_MAX_LINKS: Final = 40  # The kernel's limit on symlinks in one path; see path_resolution(7).


@dataclass(frozen=True, slots=True)
class NodePolicy:
    """The rules that decide which privileges a task may have on this node: the node's own, and those of the teams."""

    #: The rules of ``orchd --deny``.
    denied: Collection[str] = ()
    teams: TeamsByName = field(default_factory=dict)
    #: The directories that hold the daemon's state, keys and sockets.
    daemon_dirs: Collection[str] = ()

    def refusal_reason(self, owner: str, required: Collection[str]) -> str:
        """Returns the first of the `required` privileges that is denied, followed by advice, or "" if all are allowed.

        `owner` is the task's team, or "" for the administrators.
        """
        if denied := first_denied(self.denied, required):
            return f"{denied}; {HOW_TO_LIFT}"
        if owner:
            team = self.teams.get(owner) or Team()
            for privilege in required:
                if not allows_privilege(team, privilege):
                    return f"{privilege} for team {owner}; see orch team inspect {owner}"
        return ""


class BindRefused(Exception):  # noqa: N818 - named for the condition
    """Raised when the node's policy does not allow the source of a bind mount."""


@dataclass(frozen=True, slots=True)
class BindSource:
    """A resolved bind mount source that the node's policy allows."""

    #: An absolute path that contained no symbolic links when it was checked.
    path: str
    #: Whether the policy would also allow writing.
    may_write: bool
    #: The directories of orchd that lie under `path`, as relative paths. They appear empty in the container.
    hidden: tuple[str, ...] = ()
    #: Whether a missing source may be created.
    may_create: bool = True


def check_source(source: str, owner: str, policy: NodePolicy, *, read_only: bool) -> BindSource:
    """Resolves the symlinks in a bind mount's source, and checks that the node's policy allows the resulting path.

    Args:
        source: the path in the spec, with placeholders expanded.
        owner: the task's team, or "" for the administrators.
        policy: the node's policy.
        read_only: whether the mount is read-only.

    Raises:
        BindRefused: the source is not allowed. The message explains why, and how to allow it.
    """
    if not source.startswith("/") or "\0" in source:
        raise BindRefused(f"the bind source {source!r}; use an absolute path")
    source = normal_path(source)
    requested = bind_privilege(source, read_only=read_only)
    if reason := policy.refusal_reason(owner, [requested]):
        raise BindRefused(reason)
    try:
        path = _resolve(source, policy.teams)
        if owner:
            _check_team_path(source, path, owner, policy.teams, read_only=read_only)
        # A deny rule may name a symlink too, so the real paths are compared.
        denied = [kind + os.path.realpath(item) for kind, item in map(split_path, policy.denied) if item]
    except OSError as error:
        raise BindRefused(f"the bind source {source}, which changed while it was checked") from error
    privilege = bind_privilege(path, read_only=read_only)
    if first_denied(denied, [privilege]):
        raise BindRefused(f"{privilege}; {HOW_TO_LIFT}")
    # The operator may have made a top-level directory such as /data a symlink to a home directory. No container can
    # have created that symlink.
    is_operators_link = not owner and path == _with_real_top(source)
    link_adds_root = is_root_equivalent(privilege) and not is_root_equivalent(BIND + source)
    if link_adds_root and not is_operators_link:
        raise BindRefused(f"{source}: a symbolic link leads to {path}, a system path; mount the target directly")
    # Only a mount that was requested as root-equivalent may reach orch's own files.
    if is_root_equivalent(requested) and not read_only:
        return BindSource(path, may_write=True)
    own = _own_parts(path, policy.daemon_dirs, read_only=read_only)
    # A read-only mount of a directory that contains orch's own directories is allowed, with those directories masked.
    can_hide_own = read_only and path not in own
    exposes_own = bool(own) and not can_hide_own
    if exposes_own and not is_root_equivalent(requested):
        raise BindRefused(f"{privilege}, which exposes orch's own files; mount another directory")
    hidden = tuple(os.path.relpath(part, path) for part in own if part != path)
    is_data = not own and not is_root_equivalent(BIND + path)
    may_write = not read_only or (is_data and not policy.refusal_reason(owner, [BIND + source]))
    return BindSource(path, may_write, hidden, may_create=may_write or not owner)


def _with_real_top(source: str) -> str:
    """Returns `source` with only its top-level directory, such as /data, resolved if that is a symlink."""
    parts = Path(source).parts
    return str(Path(os.path.realpath(Path(*parts[:2])), *parts[2:]))


def _resolve(source: str, teams: TeamsByName) -> str:
    """Resolves all symlinks in a path, and returns the real path.

    Raises:
        BindRefused: a symlink inside a directory that a team can write to leads out of that directory.
    """
    writable = [directory for team in teams.values() for directory in _writable_directories(team)]
    resolved = "/"
    names = list(Path(source).parts)
    links = 0
    entered: set[str] = set()
    while names:
        step = Path(normal_path(str(Path(resolved, names.pop(0)))))
        if links < _MAX_LINKS and os.path.islink(step):  # noqa: PTH114 - never raises
            entered.update(directory for directory in writable if is_below(resolved, directory))
            names[:0] = step.readlink().parts
            links += 1
        else:
            resolved = str(step)
    for directory in sorted(entered):
        if not is_below(resolved, directory):
            raise BindRefused(f"{source}: a symbolic link leads out of {directory}; mount the target directly")
    return resolved


def _check_team_path(source: str, path: str, owner: str, teams: TeamsByName, *, read_only: bool) -> None:
    """Raises `BindRefused` if a bind source resolves to a path that the team `owner` must not mount.

    The resolved `path` must still be inside the team's allowed directory, which may itself be a symlink, and must not
    overlap a writable directory of another team.
    """
    usable = [directory for directory, is_writable in directories_of(teams[owner]) if is_writable or read_only]
    allowed = [directory for directory in usable if is_below(source, directory)]
    if not any(is_below(path, _resolve(directory, teams)) for directory in allowed):
        raise BindRefused(f"{source}: a symbolic link leads out of {allowed[0]}; mount the target directly")
    others = (team for team in teams.values() if team.name != owner)
    if any(paths_overlap(path, directory) for team in others for directory in _writable_directories(team)):
        raise BindRefused(f"{source}: a symbolic link joins it to a directory of another team; remove that link")


def _writable_directories(team: Team) -> list[str]:
    """Returns the real paths of the outermost host directories that a team may mount as writable.

    Nested directories are left out, because the team could replace them with symlinks.
    """
    paths = {path for path, writes in directories_of(team) if writes}
    return [os.path.realpath(path) for path in paths if not any(is_below(path, other) for other in paths - {path})]


def _own_parts(path: str, daemon_dirs: Collection[str], *, read_only: bool) -> list[str]:
    """Returns the paths within orch's own directories that a bind mount of `path` would expose.

    The directories with orch's code count only for a writable mount, because reading the code is harmless.
    """
    directories = list(daemon_dirs)
    if not read_only:
        directories.append(sys.prefix)
        if site.ENABLE_USER_SITE:
            directories.append(site.getusersitepackages())
    parts: list[str] = []
    for directory in map(os.path.realpath, directories):
        # The subdirectory `binds` is set aside for the data of bind mounts.
        if paths_overlap(path, directory) and not is_below(path, f"{directory}/binds"):
            inner = max(path, directory, key=len)
            # Skip a directory that is inside one already listed, as the btrfs pool usually is.
            if not any(is_below(inner, part) for part in parts):
                parts.append(inner)
    return parts


def bind_mount(mount: types.Mount, source: BindSource, target: str, *, is_on_only_node: bool = False) -> Mount:
    """Returns the runtime's bind mount for a checked source, creating a missing source if the spec asks for that.

    Raises:
        TaskFailure: the source is missing or cannot be created, or the propagation is not valid.
    """

    def failure(reason: str) -> TaskFailure:
        return TaskFailure(f"mount at {target}: {reason}", types.FAILURE_REASON_MOUNT)

    propagation = mount.bind.propagation or "rprivate"
    if propagation not in PROPAGATIONS:  # Without this check, any other mount option, such as "rw", would take effect.
        raise failure(f"{propagation!r} is not a valid propagation; use rprivate or rslave")
    if not os.path.lexists(source.path):
        is_wanted = mount.bind.create_host_path or (mount.bind.create_on_only_node and is_on_only_node)
        if not (is_wanted and source.may_create):
            raise failure(f"{source.path} does not exist on this node; create it, or use a named volume")
        root = os.open("/", os.O_PATH | os.O_CLOEXEC)
        try:
            os.close(open_target(root, source.path, directory=True, no_symlinks=True))
        except KernelError as error:
            raise failure(f"cannot create {source.path}: {os.strerror(error.number)}; create it on the node") from error
        finally:
            os.close(root)
    if not source.may_write:
        # File systems that the node mounts later would propagate into the container as writable mounts.
        propagation = "rprivate"
    options = ("bind" if mount.bind.non_recursive else "rbind", "ro" if mount.read_only else "rw", propagation)
    return Mount(target, "bind", source.path, options, hidden=source.hidden, no_symlinks=True)
