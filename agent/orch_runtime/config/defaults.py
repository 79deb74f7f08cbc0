"""The default capabilities, paths, mounts and devices of a container, which follow Docker's."""

from __future__ import annotations

from orch_kernel.user_namespace import highest_group
from orch_runtime.config.mounts import SHM_PATH, Mount

# Docker's default set. MKNOD is mitigated by device rules, and NET_RAW by each network's router
# (docs/reference/containers.md).
DEFAULT_CAPABILITIES: tuple[str, ...] = (
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FSETID",
    "CAP_FOWNER",
    "CAP_MKNOD",
    "CAP_NET_RAW",
    "CAP_SETGID",
    "CAP_SETUID",
    "CAP_SETFCAP",
    "CAP_SETPCAP",
    "CAP_NET_BIND_SERVICE",
    "CAP_SYS_CHROOT",
    "CAP_KILL",
    "CAP_AUDIT_WRITE",
)
#: The default capabilities without CAP_NET_RAW. On the host's network, raw sockets could read and forge all of the
#: node's traffic, including that on loopback. A team could use them to get around the rules for its ports (decision
#: 95).
CAPABILITIES_WITHOUT_NET_RAW: tuple[str, ...] = tuple(name for name in DEFAULT_CAPABILITIES if name != "CAP_NET_RAW")

DEFAULT_MASKED_PATHS: tuple[str, ...] = (
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
)

DEFAULT_READONLY_PATHS: tuple[str, ...] = ("/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger")

# Allow ping and ports below 1024 without privileges inside the container's network namespace.
DEFAULT_SYSCTLS: dict[str, str] = {
    "net.ipv4.ip_unprivileged_port_start": "0",
    "net.ipv4.ping_group_range": f"0 {highest_group()}",
}

DEFAULT_SHM_BYTES = 64 * 1024 * 1024
# The number of terminals is capped, because all containers share the kernel's pool of them (kernel.pty.max, 4096 by
# default).
_TERMINAL_OPTIONS = ("ptmxmode=0666", "mode=0620", "gid=5", "max=512")


_DATA_ONLY = ("nosuid", "noexec", "nodev")
DEFAULT_MOUNTS: tuple[Mount, ...] = (
    Mount("/proc", "proc", options=_DATA_ONLY),
    Mount("/dev", "tmpfs", options=("nosuid", "strictatime", "mode=755", "size=65536k", "nr_inodes=16384")),
    Mount("/dev/pts", "devpts", options=("nosuid", "noexec", "newinstance", *_TERMINAL_OPTIONS)),
    Mount(SHM_PATH, "tmpfs", "shm", options=(*_DATA_ONLY, "mode=1777", f"size={DEFAULT_SHM_BYTES}")),
    Mount("/dev/mqueue", "mqueue", options=_DATA_ONLY),
    Mount("/sys", "sysfs", options=(*_DATA_ONLY, "ro")),
    Mount("/sys/fs/cgroup", "cgroup", options=(*_DATA_ONLY, "ro")),
)

#: The default device cgroup rules. Any device node can be created (m), but only the standard ones can be opened.
DEFAULT_DEVICE_RULES: tuple[str, ...] = (
    "deny a *:* rwm",
    "allow c *:* m",
    "allow b *:* m",
    "allow c 1:3 rwm",  # null
    "allow c 1:5 rwm",  # zero
    "allow c 1:7 rwm",  # full
    "allow c 1:8 rwm",  # random
    "allow c 1:9 rwm",  # urandom
    "allow c 5:0 rwm",  # tty
    "allow c 5:2 rwm",  # ptmx
    "allow c 136:* rwm",  # pts
)
