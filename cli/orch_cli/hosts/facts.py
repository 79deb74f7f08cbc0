"""Collects facts about a host, such as its OS and kernel features, before orch is installed or upgraded."""

import base64
import shlex
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from google.protobuf import json_format

from orch_cli.errors import CliError
from orch_cli.hosts.shell import RootShell
from orch_cli.output.escaping import escape_line
from orch_model.host_check import HOST_FILES, Finding, check_system
from orch_proto.daemon_pb2 import NodeInfoResponse
from orch_rpc.addresses import parse_address

SYSTEM_HOST: Final = "unix:///run/orch/manager.sock"
#: The command line that runs a host's installed ``orch`` against its local socket, regardless of root's current
#: context.
ORCH: Final = f"orch --host {SYSTEM_HOST}"
#: A shell script that prints a host's facts as KEY=VALUE lines. A kernel module counts as present if it is built in, if
#: it can be loaded, or if there is no way to tell.
_SCRIPT: Final = f"""\
[ ! -r /etc/os-release ] || . /etc/os-release
echo "distribution=$ID"; echo "release=$VERSION_ID"; echo "like=$ID_LIKE"
echo "architecture=$(dpkg --print-architecture 2>/dev/null)"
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
for path in {" ".join(HOST_FILES)}; do echo "$path=$(base64 "$path" 2>/dev/null | tr -d '\\n')"; done
echo "installed=$({ORCH} --version 2>/dev/null)"
echo "daemon=$({ORCH} node info --format json 2>/dev/null | tr -d '\\n')"
connects() {{ timeout 5 bash -c ': <"/dev/tcp/$0/$1"' "$@" 2>/dev/null; }}
"""


@dataclass(frozen=True, slots=True)
class HostFacts:
    """What a host reports about its system and its installation of orch, before it is added or upgraded.

    The facts are untrusted, because a compromised host can claim anything.
    """

    hostname: str
    #: This field and the next two are ``ID``, ``VERSION_ID`` and ``ID_LIKE`` of os-release(5).
    distribution: str
    release: str
    like: tuple[str, ...] = ()
    #: Debian's name for the architecture, such as ``amd64``. It is empty on a host without dpkg.
    architecture: str = "amd64"
    has_systemd: bool = True
    #: The kernel features that orch needs and the host lacks, such as ``vxlan``.
    kernel_lacks: tuple[str, ...] = ()
    #: The findings of `check_system`, such as a kernel that is too old.
    findings: tuple[Finding, ...] = ()
    #: The free space in /opt, or None if it is not known.
    free_bytes: int | None = None
    #: A lower bound on the clock skew between the host and this machine.
    clock_offset_s: float = 0.0
    #: The address of the first manager that the host can connect to, or empty if there is none.
    manager: str = ""
    #: The version of orch that is installed on the host, or empty if there is none.
    installed: str = ""
    #: Whether the host's state directory shows that it has joined a cluster.
    has_membership: bool = False
    #: What the host's orchd reports about itself. It is empty, without a version, if orchd is not running.
    daemon: NodeInfoResponse = field(default_factory=NodeInfoResponse)


async def read_facts(shell: RootShell, managers: Sequence[str] = ()) -> HostFacts:
    """Runs a script on a host to collect its `HostFacts`.

    The script also tests whether the host can connect to the join port of one of the `managers`. Their firewalls may
    open the other port only after the host has joined.
    """
    probes = [
        f"connects {shlex.quote(each.host)} {each.for_joining.port} && echo manager={index} && exit"
        for index, each in enumerate(map(parse_address, managers))
    ]
    asked_s = time.time()
    lines = await shell.run("\n".join([_SCRIPT, *probes, "true"]), "run the checks")
    values = dict(line.split("=", 1) for line in lines if "=" in line)
    try:
        daemon = json_format.Parse(values["daemon"] or "{}", NodeInfoResponse(), ignore_unknown_fields=True)
        files = {path: _decoded(values.get(path, "")) for path in HOST_FILES}
        return HostFacts(
            hostname=daemon.hostname or values["hostname"],
            distribution=values["distribution"],
            release=values["release"],
            like=tuple(values["like"].split()),
            architecture=values["architecture"],
            has_systemd="systemd" in values,
            kernel_lacks=tuple(values["lacks"].split()),
            findings=tuple(check_system(files)),
            free_bytes=max(int(values["free"]), 0) * 1024 if values["free"] else None,
            clock_offset_s=max(asked_s - int(values["time"]), int(values["time"]) - time.time(), 0),
            manager=managers[int(values["manager"])] if "manager" in values else "",
            installed=values["installed"].removeprefix("orch "),
            has_membership="member" in values,
            daemon=daemon,
        )
    except (LookupError, ValueError, OverflowError, json_format.ParseError) as error:
        raise CliError(f"cannot run the checks on {shell.name}", f"its answer is not valid: {error}") from error


def _decoded(encoded: str) -> str:
    """Decodes a file that the script has printed. Its lines are escaped, because findings quote them."""
    return "\n".join(map(escape_line, base64.b64decode(encoded).decode(errors="replace").splitlines()))
