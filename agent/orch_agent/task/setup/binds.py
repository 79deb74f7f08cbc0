"""Resolves a bind mount's source once, checks it against the node's policy, and mounts the checked path.

Containers can replace anything below a writable directory with a symbolic link at any time. The checked path contains
no links, and every later use opens it with ``RESOLVE_NO_SYMLINKS``, so a swapped link fails the task.
"""

from __future__ import annotations

import os
import site
import sys
from collections.abc import Collection
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from orch_agent.errors import TaskFailure
from orch_kernel import KernelError
from orch_kernel.mounts import open_target
from orch_model.access.grants import amounts_to_root
from orch_model.access.node_policy import DEFAULT_RULES, Policy, Rules, how_to_allow
from orch_model.access.privileges import BIND, bind_privilege, is_below, normal_path, split_path
from orch_model.volumes.short_syntax import PROPAGATIONS
from orch_proto import types_pb2 as types
from orch_runtime.config.mounts import HIDE_OPTION, NO_SYMLINKS_OPTION

_MAX_LINKS: Final = 40  # path_resolution(7)


class BindRefused(Exception):  # noqa: N818 - named for the condition
    """Raised when the node's policy does not allow the source of a bind mount."""


@dataclass(frozen=True, slots=True)
class BindSource:
    """A source that the policy allows."""

    #: An absolute path that contained no symbolic links when it was checked.
    path: str
    #: Whether the policy would also allow writing.
    may_write: bool
    #: The daemon's directories under `path`, as relative paths. They appear empty in the container.
    hidden: tuple[str, ...] = ()
    #: Whether an administrator's grant covers it. It may then be created even for a read-only mount.
    is_granted: bool = False


def check_source(
    source: str, policy: Policy, daemon_dirs: Collection[str], *, read_only: bool, grants: Collection[str] = ()
) -> BindSource:
    """Resolves the source of a bind mount.

    Args:
        source: the path in the spec, with placeholders expanded.
        policy: the node's policy for the task's stack.
        daemon_dirs: the directories that hold the daemon's state, keys and sockets.
        read_only: whether the mount is read-only.
        grants: those of the task. They count only if the policy does not allow the source.

    Raises:
        BindRefused: the source is not allowed. The message explains why, and how to allow it.
    """
    if not source.startswith("/") or "\0" in source:
        raise BindRefused(f"the bind source {source!r}; use an absolute path")
    source = normal_path(source)
    requested, base = bind_privilege(source, read_only=read_only), policy
    is_granted = not policy.is_strict and bool(Rules(tuple(grants)).verdict(requested))
    is_granted = is_granted and not DEFAULT_RULES.verdict(requested)
    if needs_grant := is_granted and not policy.allows(requested):
        policy = policy.with_grants("", grants)
    directories = [path for level in policy.levels for kind, path in map(split_path, level.allow) if kind == BIND]
    try:
        path = os.path.realpath(source)
        shared = {os.path.realpath(directory) for directory in (*directories, *_granted_to_stacks(policy))} - {"/"}
        policy, base = (_resolve_policy(each, shared) for each in (policy, base))
        named = _follow_trusted_links(source, shared)
        roots = (_follow_trusted_links(directory, shared) for directory in directories)
        enclosing = [root for root in roots if root != "/" and is_below(named, root)]
        if not policy.is_strict:
            # Otherwise a link would reach the files of a protected service next to it.
            parents = (os.path.realpath(parent) for parent in Path(source).parents)
            passed = (parent for parent in parents if any(is_below(parent, directory) for directory in shared))
            enclosing = [parent for parent in passed if not is_below(path, parent)][-1:] or enclosing
    except OSError as error:
        raise BindRefused(f"the bind source {source}, which changed while it was checked") from error
    if enclosing and not any(is_below(path, directory) for directory in enclosing):
        raise BindRefused(f"{source}: a symbolic link leads out of {enclosing[0]} to {path}; mount the target directly")
    if not policy.allows(privilege := bind_privilege(path, read_only=read_only)):
        raise BindRefused(f"{privilege}; {how_to_allow([privilege])}")
    if needs_grant and amounts_to_root(privilege) and not amounts_to_root(BIND + source):
        raise BindRefused(f"{source}: a symbolic link leads to {path}, a system path; mount the target directly")
    # Only a grant that is known to amount to root reaches orch's own files.
    is_root = needs_grant and amounts_to_root(requested)
    if is_root and not read_only:
        return BindSource(path, may_write=True, is_granted=True)
    explicit = policy if is_root else base

    own = [os.path.realpath(directory) for directory in daemon_dirs]
    code = [sys.prefix, site.getusersitepackages()] if site.ENABLE_USER_SITE else [sys.prefix]
    unwritable = _protected(path, explicit, [*own, *map(os.path.realpath, code)], read_only=False)
    protected = _protected(path, explicit, own, read_only=True) if read_only else unwritable
    if protected and (not read_only or path in protected):
        advice = how_to_allow(bind_privilege(protected_path, read_only=read_only) for protected_path in protected)
        raise BindRefused(f"{privilege}, which exposes orch's own files; {advice}")
    hidden = tuple(os.path.relpath(protected_path, path) for protected_path in protected)
    return BindSource(path, policy.allows(BIND + path) and not unwritable, hidden, is_granted)


def _protected(path: str, policy: Policy, directories: Collection[str], *, read_only: bool) -> list[str]:
    """Returns the parts of orch's directories that mounting `path` exposes, unless a rule names them explicitly."""
    if policy.allows(f"{BIND}/"):
        return []
    parts = []
    for directory in directories:
        if is_below(path, directory) or is_below(directory, path):
            part = max(path, directory, key=len)
            configured = (rule for level in policy.levels[:-1] for rule in level.allow)
            explicit = Rules(
                (f"{BIND}{directory}/binds", *(r for r in configured if is_below(split_path(r)[1], directory)))
            )
            if not explicit.verdict(bind_privilege(part, read_only=read_only)):
                parts.append(part)
    return parts


def _granted_to_stacks(policy: Policy) -> list[str]:
    """Returns the directories that the deployers of any stack can write to."""
    rules = (rule for entry in policy.cluster.stack_grants for rule in entry.privileges)
    return [path for kind, path in map(split_path, rules) if kind == BIND]


def _resolve_policy(policy: Policy, shared: Collection[str]) -> Policy:
    return replace(policy, levels=tuple(_resolve_rules(level, shared) for level in policy.levels))


def _resolve_rules(rules: Rules, shared: Collection[str]) -> Rules:
    """Extends the rules to cover the targets of trusted symbolic links, such as /var/run and /etc/localtime."""
    allow = (kind + _follow_trusted_links(path, shared) for kind, path in map(split_path, rules.allow) if path)
    deny = (kind + os.path.realpath(path) for kind, path in map(split_path, rules.deny) if path)
    return Rules((*rules.allow, *allow), (*rules.deny, *deny))


def _follow_trusted_links(path: str, shared: Collection[str]) -> str:
    """Resolves the links in a path, except those below the `shared` directories, which containers can write to."""
    done, names, links = Path("/"), list(Path(path).parts), 0
    while names:
        step = Path(normal_path(str(done / names.pop(0))))
        if (
            links < _MAX_LINKS
            and not any(is_below(str(done), directory) for directory in shared)
            and os.path.islink(step)  # noqa: PTH114 - never raises
        ):
            names[:0] = step.readlink().parts
            links += 1
        else:
            done = step
    return str(done)


def bind_mount(mount: types.Mount, source: BindSource, target: str, *, is_on_only_node: bool = False) -> dict[str, Any]:
    """Returns the OCI mount for a checked source, and creates the source if the mount asks for that.

    Raises:
        TaskFailure: the source is missing or cannot be created, or the propagation is not valid.
    """

    def failure(reason: str) -> TaskFailure:
        return TaskFailure(f"mount at {target}: {reason}", types.FAILURE_REASON_MOUNT)

    propagation = mount.bind.propagation or "rprivate"
    if propagation not in PROPAGATIONS:  # any other mount option, such as "rw", would take effect
        raise failure(f"{propagation!r} is not a valid propagation; use rprivate or rslave")
    if not os.path.lexists(source.path):
        is_wanted = mount.bind.create_host_path or (mount.bind.create_on_only_node and is_on_only_node)
        if not (is_wanted and (source.may_write or source.is_granted)):
            raise failure(f"{source.path} does not exist on this node; create it, or use a named volume")
        root = os.open("/", os.O_PATH | os.O_CLOEXEC)
        try:
            os.close(open_target(root, source.path, directory=True, no_symlinks=True))
        except KernelError as error:
            raise failure(f"cannot create {source.path}: {os.strerror(error.number)}; create it on the node") from error
        finally:
            os.close(root)
    options = ["bind" if mount.bind.non_recursive else "rbind", "ro" if mount.read_only else "rw", NO_SYMLINKS_OPTION]
    # File systems that the node mounts later would propagate into the container as writable mounts.
    options += [propagation] if source.may_write else ["rprivate"]
    options += [HIDE_OPTION + directory for directory in source.hidden]
    return {"destination": target, "type": "bind", "source": source.path, "options": options}
