"""The plan: a flat, fully resolved, JSON-serialisable description of a container.

`orch_runtime.config` checks and builds each plan. The supervisor and its children execute it without validating
it again. Masks, flags and numbers are already in the kernel's format. Only user and group names remain to be
resolved, because that needs the container's own /etc/passwd and /etc/group.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, NotRequired, TypedDict


@dataclass(frozen=True)
class OverlayRootfs:
    """An overlayfs root with read-only `lower` layers (topmost first), a writable `upper` and a `work` directory."""

    lower: tuple[str, ...]
    upper: str
    work: str


@dataclass(frozen=True)
class BindRootfs:
    """A directory that is used directly as the root file system."""

    path: str


@dataclass(frozen=True)
class LogOptions:
    """The location and size limits of a container's log, which uses Docker's json-file format.

    `max_bytes` applies to each file. `max_files` includes the current file (`path`, `path.1`, ...).
    """

    path: str
    max_bytes: int = 10_000_000
    max_files: int = 3
    #: If set, the output also goes to the journal, with these fields.
    journal: dict[str, str] | None = None


class RootfsPlan(TypedDict):
    """A container's root file system, as part of its plan.

    The kind `overlay` uses `lower`, `upper` and `work`. The kind `bind` uses `path`.
    """

    kind: str
    lower: list[str]
    upper: str
    work: str
    path: str
    readonly: bool


class MountPlan(TypedDict):
    """One mount in a container's plan, with its options converted into the kernel's flags.

    The kind `bind` uses `source` and `recursive`. Any other kind is a file system type with mount(2) `flags` and
    `data`. For bind mounts, `subpath` selects a path within the source and resolves symlinks as if the source were `/`,
    `no_symlinks` rejects symlinks in the source, and `hidden` lists paths to mask.
    """

    kind: str
    source: str
    target: str
    flags: int
    data: str
    attributes: int
    idmap: bool
    propagation: int
    recursive: bool
    copy: bool
    #: Whether the source is a symlink that is mounted itself instead of being followed.
    link: bool
    subpath: str
    no_symlinks: bool
    hidden: list[str]
    #: The layers of the overlay at `source`, topmost first, if the container gets its own overlay with mapped owners.
    layers: NotRequired[list[str]]
    options: list[list[str]]


class StagePlan(TypedDict):
    """A stage: a tree of kernel file systems that a pre-forked child can mount before it knows its container.

    That is possible because the tree does not depend on the rootfs. `target` is its mount point in the container:
    /proc, /dev or /sys/fs/cgroup.
    """

    target: str
    mounts: list[MountPlan]
    masked: list[str]
    readonly: list[str]


class UserPlan(TypedDict):
    """The user and groups that a container's process runs as.

    They are given as numeric IDs, or as `name` ("user" or "user:group") and `groups`, which are resolved inside the
    container.
    """

    name: str
    uid: int
    gid: int
    additional_gids: list[int]
    groups: list[str]
    umask: int


class CapabilityPlan(TypedDict):
    """The five Linux capability sets of a container's process, as bit masks."""

    bounding: int
    effective: int
    permitted: int
    inheritable: int
    ambient: int


class FilterPlan(TypedDict):
    """A seccomp filter: a base64-encoded BPF program and the flags for seccomp(2)."""

    program: str
    flags: int


class IdRange(TypedDict):
    """The range of host UIDs and GIDs to which a user namespace maps its IDs 0 to `size` - 1."""

    first: int
    size: int


class ProcessPlan(TypedDict):
    """The part of a container's plan that describes its process: command, environment, user and security settings."""

    args: list[str]
    env: list[str]
    cwd: str
    user: UserPlan
    capabilities: CapabilityPlan
    no_new_privileges: bool
    rlimits: list[list[int]]
    seccomp: FilterPlan | None
    userns: NotRequired[IdRange]
    apparmor: NotRequired[str]
    #: The OOM score adjustment for exec commands, which would otherwise inherit the supervisor's value.
    oom_score_adj: NotRequired[int]


class HookPlan(TypedDict):
    """An OCI hook: an executable that runs while a container is set up. `args` includes argv[0]."""

    path: str
    args: list[str]
    env: list[str]
    timeout_s: int


class LimitsPlan(TypedDict, total=False):
    """A container's cgroup resource limits. A missing key means no limit.

    In an update, -1 removes a limit, 0 resets shares and weights, and "" resets `cpus` and `memory_nodes` (lists such
    as "0-3,7"). `block_devices` is replaced as a whole. Its entries are [major:minor, kind, value], where kind is
    weight, rbps, wbps, riops or wiops.
    """

    memory_bytes: int
    memory_swap_bytes: int
    memory_reservation_bytes: int
    cpu_shares: int
    cpu_quota_us: int
    cpu_period_us: int
    pids_max: int
    devices: list[str]
    cpus: str
    memory_nodes: str
    block_weight: int
    block_devices: list[list[str | int]]


class LogPlan(TypedDict):
    """A container's log path, rotation limits and journald fields: `LogOptions` as a dict, for the supervisor."""

    path: str
    max_bytes: int
    max_files: int
    journal: dict[str, str] | None


class Plan(TypedDict):
    """The complete, validated configuration from which the supervisor creates a container.

    `shared` lists the namespaces (pid, ipc, uts, cgroup) that are shared with the host. `terminal` is the terminal size
    as [rows, columns], with 0 for the kernel's default. `stdin` keeps standard input open for attached clients.
    """

    id: str
    annotations: dict[str, str]
    rootfs: RootfsPlan
    hostname: str
    domainname: str
    network: str
    netns_path: str
    stage: list[StagePlan]
    stage_key: str
    mounts: list[MountPlan]
    masked: list[str]
    readonly: list[str]
    devices: list[list[Any]]
    sysctls: list[list[str]]
    process: ProcessPlan
    oom_score_adj: int | None
    init: bool
    shared: list[str]
    terminal: list[int] | None
    stdin: bool
    #: Whether the container's process reads end of file on stdin after a `close-input` request.
    stdin_closable: bool
    #: Whether clients can attach to the output even if it is not logged.
    attachable: bool
    limits: LimitsPlan
    #: The `createContainer` and the `startContainer` hooks.
    hooks: NotRequired[list[HookPlan]]
    start_hooks: NotRequired[list[HookPlan]]
    #: The cgroup of the container's quota, under which the container's own cgroup is created.
    group: NotRequired[str]
    #: For a sidecar, the ID of its target: the running container whose network namespace it joins. When the target
    #: exits, the sidecar is killed. The key keeps its old name because the previous release's supervisor reads it.
    partner: NotRequired[str]
    log: LogPlan | None
