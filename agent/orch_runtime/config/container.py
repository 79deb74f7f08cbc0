"""The settings of a container as the caller gives them, before `compile_config` validates and compiles them."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass, field, replace

from orch_runtime.child.execute import DEFAULT_PATH
from orch_runtime.config import defaults
from orch_runtime.config.devices import DeviceNode
from orch_runtime.config.mounts import SHM_PATH, Mount
from orch_runtime.config.seccomp import Filter
from orch_runtime.names import DEFAULT_PIDS_LIMIT
from orch_runtime.plan import HookPlan, IdRange, LimitsPlan

#: The namespaces that a container can share with the host, besides the network namespace. A container always has its
#: own mount namespace.
SHAREABLE_NAMESPACES = ("pid", "ipc", "uts", "cgroup")


@dataclass(kw_only=True, slots=True)
class ContainerConfig:
    """The settings of a container, which `compile_config` turns into a plan for the supervisor.

    The defaults are secure, except that there is no seccomp filter until the caller sets one.
    """

    args: Sequence[str]
    #: Entries of the form ``NAME=value``.
    env: list[str] = field(default_factory=lambda: [f"PATH={DEFAULT_PATH}"], repr=False)
    cwd: str = "/"
    #: The size of the terminal as [rows, columns], with 0 for the kernel's default, or None for no terminal.
    terminal: list[int] | None = None
    additional_gids: list[int] = field(default_factory=list)
    annotations: dict[str, str] = field(default_factory=dict)

    hostname: str = ""
    domainname: str = ""
    host_network: bool = False
    #: The namespaces that the container shares with the host, from `SHAREABLE_NAMESPACES`.
    shared_namespaces: Collection[str] = ()
    user_namespace: IdRange | None = None
    #: The sysctls to set, by name. None means `DEFAULT_SYSCTLS`, or no sysctls on the host's network.
    sysctls: dict[str, str] | None = None

    readonly_rootfs: bool = False
    mounts: list[Mount] = field(default_factory=lambda: list(defaults.DEFAULT_MOUNTS))
    masked_paths: Sequence[str] = defaults.DEFAULT_MASKED_PATHS
    readonly_paths: Sequence[str] = defaults.DEFAULT_READONLY_PATHS
    devices: list[DeviceNode] = field(default_factory=list)
    #: The device cgroup rules, such as "allow c 1:3 rwm", in the order in which they apply.
    device_rules: list[str] = field(default_factory=lambda: list(defaults.DEFAULT_DEVICE_RULES))
    create_hooks: list[HookPlan] = field(default_factory=list)
    start_hooks: list[HookPlan] = field(default_factory=list)

    capabilities: Sequence[str] = defaults.DEFAULT_CAPABILITIES
    no_new_privileges: bool = True
    seccomp: Filter | None = None
    apparmor_profile: str = ""

    limits: LimitsPlan = field(default_factory=lambda: LimitsPlan(pids_max=DEFAULT_PIDS_LIMIT))
    #: The soft and the hard limit, by a name such as "nofile". A negative value means unlimited.
    rlimits: dict[str, tuple[int, int]] = field(default_factory=dict)
    oom_score_adj: int | None = None

    def resize_shm(self, size_bytes: int) -> None:
        """Sets the size of /dev/shm."""
        for position, mount in enumerate(self.mounts):
            if mount.target == SHM_PATH:
                others = [option for option in mount.options if not option.startswith("size=")]
                self.mounts[position] = replace(mount, options=(*others, f"size={size_bytes}"))
