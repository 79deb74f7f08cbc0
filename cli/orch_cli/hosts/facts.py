"""What a host reports about itself before anything on it changes."""

from __future__ import annotations

import shlex
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from google.protobuf import json_format

from orch_cli.errors import CliError
from orch_cli.hosts.shell import RootShell
from orch_proto.daemon_pb2 import NodeInfoResponse
from orch_rpc.addresses import parse_address

SYSTEM_HOST: Final = "unix:///run/orch/manager.sock"
#: The installed command, whichever context root has selected.
ORCH: Final = f"/opt/orch/venv/bin/orch --host {SYSTEM_HOST}"
#: Prints KEY=VALUE lines. A module counts as present if it is in the kernel, can be loaded, or nothing can be told.
_SCRIPT: Final = f"""\
[ ! -r /etc/os-release ] || . /etc/os-release
echo "distribution=$ID"; echo "release=$VERSION_ID"; echo "like=$ID_LIKE"
echo "hostname=$(uname -n)"; echo "time=$(date +%s)"
echo "free=$(df -Pk /opt 2>/dev/null | {{ read -r _; read -r _ _ _ free _; echo "$free"; }})"
[ ! -d /run/systemd/system ] || echo systemd=yes
[ ! -e /var/lib/orch/node.json ] || echo member=yes
lacks=
for name in ipc mnt net pid uts; do [ -e /proc/self/ns/$name ] || lacks="$lacks $name-namespaces"; done
grep -q cgroup /proc/mounts || lacks="$lacks cgroups"
grep -qw overlay /proc/filesystems || modprobe -qn overlay || lacks="$lacks overlayfs"
for name in nf_tables veth vxlan; do
  modprobe -qn $name || [ ! -e /proc/kallsyms ] || grep -q " ${{name}}_" /proc/kallsyms || lacks="$lacks $name"
done 2>/dev/null
echo "lacks=$lacks"
echo "installed=$({ORCH} --version 2>/dev/null)"
echo "daemon=$({ORCH} node info --format json 2>/dev/null | tr -d '\\n')"
connects() {{ timeout 5 bash -c ': <"/dev/tcp/$0/$1"' "$@" 2>/dev/null; }}
"""


@dataclass(frozen=True, slots=True)
class HostFacts:
    """A host's own report. A compromised host can claim anything."""

    hostname: str
    #: ``ID``, ``VERSION_ID`` and ``ID_LIKE`` of os-release(5).
    distribution: str
    release: str
    like: tuple[str, ...] = ()
    has_systemd: bool = True
    #: What orch needs and the kernel lacks.
    kernel_lacks: tuple[str, ...] = ()
    #: In /opt. None if it is not known.
    free_bytes: int | None = None
    #: The least amount by which its clock differs from this machine's.
    clock_offset_s: float = 0.0
    #: The first manager that it can connect to, if any.
    manager: str = ""
    #: The version of orch on its disk, if any.
    installed: str = ""
    #: Whether its disk has the state of a cluster's node.
    has_membership: bool = False
    #: The answer of its daemon. It has no version if none is running.
    daemon: NodeInfoResponse = field(default_factory=NodeInfoResponse)


async def read_facts(shell: RootShell, managers: Sequence[str] = ()) -> HostFacts:
    """Examines a host, and tries to connect from there to the managers at these addresses."""
    probes = [
        f"connects {shlex.quote(each.host)} {each.port} && connects {shlex.quote(each.host)} {each.for_joining.port} "
        f"&& echo manager={index} && exit"
        for index, each in enumerate(map(parse_address, managers))
    ]
    asked_s = time.time()
    lines = await shell.run("\n".join([_SCRIPT, *probes, "true"]), "run the checks")
    values = dict(line.split("=", 1) for line in lines if "=" in line)
    try:
        daemon = json_format.Parse(values["daemon"] or "{}", NodeInfoResponse(), ignore_unknown_fields=True)
        return HostFacts(
            hostname=daemon.hostname or values["hostname"],
            distribution=values["distribution"],
            release=values["release"],
            like=tuple(values["like"].split()),
            has_systemd="systemd" in values,
            kernel_lacks=tuple(values["lacks"].split()),
            free_bytes=max(int(values["free"]), 0) * 1024 if values["free"] else None,
            clock_offset_s=max(asked_s - int(values["time"]), int(values["time"]) - time.time(), 0),
            manager=managers[int(values["manager"])] if "manager" in values else "",
            installed=values["installed"].removeprefix("orch "),
            has_membership="member" in values,
            daemon=daemon,
        )
    except (LookupError, ValueError, OverflowError, json_format.ParseError) as error:
        raise CliError(f"cannot run the checks on {shell.name}", f"its answer is not valid: {error}") from error
