"""Keeps containers, and the processes that outlive orchd, in a delegated systemd scope.

systemd lets a container manager create cgroups only below a unit with ``Delegate=yes``, and cgroup v2 allows processes
only in leaves (systemd's "Control Group APIs and Delegation")::

    system.slice/orchd.service                    orchd, manager, gateway, the fork server of the helpers
    system.slice/orch-containers.scope/runtime    keeper, supervisor, network process, proxy
    system.slice/orch-containers.scope/tasks/ID   containers; the helpers have cgroups beside these

systemd removes the scope when its last process exits.
"""

import contextlib
import shlex
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from orch_proto import defaults
from orch_runtime.cgroups import read_cgroup_mounts
from orch_runtime.errors import RuntimeUnavailable

_SLICE = "system.slice"
_RUNTIME_LEAF = "runtime"
_PROPERTIES = (
    "Description=orch containers",
    "Delegate=yes",
    "TasksMax=infinity",
    # Units stop in reverse order: first orchd, which stops the containers, then the scope, then the network.
    "Before=orchd.service",
    "After=network.target remote-fs.target",
    # This timeout matters only if orchd is not running when the host shuts down.
    f"TimeoutStopSec={defaults.STOP_GRACE_MS}ms",
)
#: The settings that apply to the keeper and its descendants instead of those of orchd.service.
_KEEPER_PROPERTIES = (
    "Description=orch container runtime launcher",
    "Type=oneshot",
    "LimitNOFILE=1048576",
    "LimitNPROC=infinity",
    "OOMScoreAdjust=-500",
    "UMask=0077",
    "SyslogIdentifier=orch-runtime",
    "SyslogLevel=err",
)


@dataclass(frozen=True, slots=True)
class ContainerScope:
    """The delegated systemd scope that contains a node's containers and the processes that outlive orchd."""

    #: The unit name, such as ``orch-containers.scope``.
    unit: str

    @property
    def cgroup_parent(self) -> str:
        """The cgroup that holds the containers' cgroups."""
        return f"/{_SLICE}/{self.unit}/tasks"

    def launch_prefix(self) -> list[str]:
        """Returns a command prefix that runs an executable in the containers' scope, outside orchd's sandbox.

        The process is started by systemd, because a child of orchd would inherit orchd's seccomp filter, capability
        bounding set and ``no_new_privs``, and pass them on to every container. Use the prefix inside `kept_active`.
        """
        files = (mount / _SLICE / self.unit / _RUNTIME_LEAF / "cgroup.procs" for mount in _service_hierarchies())
        script = "".join(f"echo 0 >{shlex.quote(str(file))} && " for file in files) + 'exec "$@"'
        command = ["systemd-run", "--quiet", "--collect", f"--unit={self.unit.removesuffix('.scope')}-launcher"]
        return [*command, *(f"--property={setting}" for setting in _KEEPER_PROPERTIES), "sh", "-c", script, "sh"]

    def kept_active(self) -> contextlib.AbstractContextManager[None]:
        """Returns a context manager that creates the systemd scope if needed, and keeps it alive during the block.

        Start the keeper inside the block, because systemd removes a scope that has no process.

        Raises:
            RuntimeUnavailable: systemd did not create the scope.
            OSError: a cgroup cannot be written.
        """
        return contextlib.nullcontext() if self._is_active() else self._created()

    def _is_active(self) -> bool:
        command = ["systemctl", "is-active", "--quiet", self.unit]
        return subprocess.run(command, check=False, timeout=defaults.SYSTEMD_CALL_MS / 1000).returncode == 0

    @contextlib.contextmanager
    def _created(self) -> Iterator[None]:
        """Creates the systemd scope with a placeholder process, which keeps the scope alive until the block ends."""
        command = ["systemd-run", "--scope", "--quiet", "--collect", f"--unit={self.unit}", f"--slice={_SLICE}"]
        command += [*(f"--property={setting}" for setting in _PROPERTIES), "sh", "-c", "echo; read -r line"]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as placeholder:
            assert placeholder.stdout is not None
            if not placeholder.stdout.readline():
                reason = placeholder.communicate()[1].strip()
                raise RuntimeUnavailable(f"cannot create {self.unit}: {reason}; see: systemctl status {self.unit}")
            # The supervisor can enable controllers only while the scope's own cgroup has no process.
            for mount in _service_hierarchies():
                leaf = mount / _SLICE / self.unit / _RUNTIME_LEAF
                leaf.mkdir(parents=True, exist_ok=True)
                (leaf / "cgroup.procs").write_text(str(placeholder.pid), encoding="ascii")
            yield


def _service_hierarchies() -> set[Path]:
    """Returns the mount point of each cgroup hierarchy in which systemd tracks orchd's service."""
    controllers, unified = read_cgroup_mounts()
    mounts = set()
    for line in Path("/proc/self/cgroup").read_text(encoding="utf-8").splitlines():
        _, names, path = line.split(":", 2)
        mount = controllers.get(names.split(",")[0]) if names else unified
        if mount and PurePosixPath(path).suffix == ".service":
            mounts.add(Path(mount))
    return mounts
