"""Checks whether a host is fit to be a node, for the installer, ``orch node add``, ``init``, ``join`` and status.

A new node is refused if its host has a problem. An existing node only reports it, so it can still upgrade and restart.

``deploy/install.sh`` runs this file with the host's own ``python3`` before it builds anything. The file may therefore
import only the standard library, and must work on Python 3.8, so that an old host learns why it is refused.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Final, NamedTuple, override

_KERNEL_RELEASE: Final = "/proc/sys/kernel/osrelease"
_OS_RELEASE: Final = "/etc/os-release"
_CGROUP_V2_CONTROLLERS: Final = "/sys/fs/cgroup/cgroup.controllers"
_OWN_CGROUPS: Final = "/proc/self/cgroup"
_SELINUX_ENFORCE: Final = "/sys/fs/selinux/enforce"
#: The files that the check reads.
HOST_FILES: Final = (_KERNEL_RELEASE, _OS_RELEASE, _CGROUP_V2_CONTROLLERS, _OWN_CGROUPS, _SELINUX_ENFORCE)
#: The runtime stops containers through cgroup.kill, which was added in this version.
_OLDEST_KERNEL: Final = "5.14"
_OLDEST_RELEASES: Final = {"debian": "12", "ubuntu": "24.04"}
#: The subject of the finding that the host does not have its data-path address.
ADDRESS_SUBJECT: Final = "address"


class Finding(NamedTuple):
    """Something about a host that orch does not support, with advice."""

    #: What was checked, such as "kernel".
    subject: str
    why: str
    advice: str
    #: A note is only shown. It neither refuses a host nor counts as a problem.
    is_note: bool = False

    @override
    def __str__(self) -> str:
        return f"{self.why}: {self.advice}"


def read_host_files() -> dict[str, str]:
    """Returns the contents of those `HOST_FILES` that this host has, by path."""
    files = {}
    for path in HOST_FILES:
        with suppress(OSError):
            files[path] = Path(path).read_text(encoding="utf-8", errors="replace")
    return files


def check_system(files: Mapping[str, str], *, is_rootless: bool = False) -> Iterator[Finding]:
    """Yields the findings about a host's distribution, kernel and security module.

    Args:
        files: the contents of `HOST_FILES`, by path.
        is_rootless: skip the memory controller, because a rootless node sees only what is delegated to its user.
    """
    system = dict(re.findall(r"""(?m)^(\w+)=["']?([^"'\n]*)""", files.get(_OS_RELEASE, "")))
    name, release = system.get("ID", ""), system.get("VERSION_ID", "")
    if name in _OLDEST_RELEASES and _is_older(release, _OLDEST_RELEASES[name]):
        why = f"{name.title()} {release} is not supported, because its HAProxy and restic are too old"
        advice = f"upgrade the host to {name.title()} {_OLDEST_RELEASES[name]} or later"
        yield Finding("distribution", why, f"{advice}, with do-release-upgrade" if name == "ubuntu" else advice)

    kernel = files.get(_KERNEL_RELEASE, "").strip()
    if _is_older(kernel, _OLDEST_KERNEL):
        why = f"the kernel is Linux {kernel}, but orch needs {_OLDEST_KERNEL} or later"
        yield Finding("kernel", why, "install the distribution's current kernel, and reboot")

    # Each line is ID:CONTROLLERS:PATH, and only the lines of cgroup v1 name controllers.
    cgroup_v1 = ",".join(re.findall(r"(?m)^\d+:([^:]*):", files.get(_OWN_CGROUPS, ""))).split(",")
    if "memory" not in (*cgroup_v1, *files.get(_CGROUP_V2_CONTROLLERS, "").split()) and not is_rootless:
        advice = (
            "on a Raspberry Pi, add cgroup_enable=memory to the end of the line in /boot/firmware/cmdline.txt, and "
            "reboot; on other hosts, boot without cgroup_disable=memory"
        )
        yield Finding("memory", "the kernel's memory controller is off, so memory limits have no effect", advice)

    if files.get(_SELINUX_ENFORCE, "").strip() == "1":
        advice = "if tasks fail to start, look for denials with `ausearch -m avc`"
        yield Finding("selinux", "SELinux is enforcing, and orch is untested with it", advice, is_note=True)


def check_address(data_path_address: str, own_addresses: Collection[str], advice: str) -> Iterator[Finding]:
    """Yields a finding if the host does not have its data-path address, and so cannot send overlay traffic from it.

    The caller gives the advice, because the remedy differs between a new node and an existing one.
    """
    try:
        address = ip_address(data_path_address)
        is_own = address.is_loopback or str(address) in own_addresses
    except ValueError:
        is_own = data_path_address == "localhost"
    if not is_own:
        why = f"no interface of the host has the data-path address {data_path_address}, and NAT breaks overlay networks"
        yield Finding(ADDRESS_SUBJECT, why, advice)


def _is_older(version: str, oldest: str) -> bool:
    """Compares versions such as "6.1.0-18-amd64". A missing version, as in Debian's unstable release, is not older."""
    found, needed = ([int(number) for number in re.findall(r"\d{1,9}", each)] for each in (version, oldest))
    return bool(found) and found < needed


def _check_for_installer(*, only_warns: bool) -> int:
    """Prints this host's findings, and returns 1 if the installer must stop."""
    status = 0
    for finding in check_system(read_host_files()):
        if finding.is_note or only_warns:
            sys.stderr.write(f"orch: warning: {finding}\n")
        else:
            sys.stderr.write(f"install: {finding}\n")
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(_check_for_installer(only_warns="--warn" in sys.argv))
