"""Keeps containers, and the processes that outlive orchd, in a delegated systemd scope.

systemd lets a container manager create cgroups only below a unit with ``Delegate=yes``, and cgroup v2 allows processes
only in leaves (systemd's "Control Group APIs and Delegation")::

    system.slice/orchd.service                    orchd, manager, image workers
    system.slice/orch-containers.scope/runtime    keeper, supervisor, network process, proxy
    system.slice/orch-containers.scope/tasks/ID   containers

systemd removes the scope when its last process exits.
"""

from __future__ import annotations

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
    # Matters only if orchd is not running when the host shuts down.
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
#: Processes may fork while they are being moved, so the move is repeated until none are left.
_MOVE_ROUNDS = 10


@dataclass(frozen=True, slots=True)
class ContainerScope:
    """A node's systemd scope for containers."""

    #: The unit name, such as ``orch-containers.scope``.
    unit: str

    @property
    def cgroup_parent(self) -> str:
        """The cgroup that holds the containers' cgroups."""
        return f"/{_SLICE}/{self.unit}/tasks"

    def launch_prefix(self) -> list[str]:
        """Returns a command prefix that runs a program in the scope, outside orchd's sandbox.

        The program is started by systemd, because a child of orchd would inherit its seccomp filter, capability
        bounding set and ``no_new_privs`` and pass them on to every container. Use the prefix inside `adopting_keeper`.
        """
        files = (mount / _SLICE / self.unit / _RUNTIME_LEAF / "cgroup.procs" for mount in _service_cgroups())
        script = "".join(f"echo 0 >{shlex.quote(str(file))} && " for file in files) + 'exec "$@"'
        command = ["systemd-run", "--quiet", "--collect", f"--unit={self.unit.removesuffix('.scope')}-launcher"]
        return [*command, *(f"--property={setting}" for setting in _KEEPER_PROPERTIES), "sh", "-c", script, "sh"]

    @contextlib.contextmanager
    def adopting_keeper(self) -> Iterator[None]:
        """Creates the scope if needed, lets the caller start a keeper, and moves the keeper's processes there.

        Raises:
            RuntimeUnavailable: systemd did not create the scope.
            OSError: a cgroup cannot be written.
        """
        with contextlib.nullcontext() if self._is_active() else self._created():
            try:
                yield
            finally:
                for mount, own in _service_cgroups().items():
                    self._move_keeper(mount, own)

    def _is_active(self) -> bool:
        command = ["systemctl", "is-active", "--quiet", self.unit]
        return subprocess.run(command, check=False, timeout=defaults.SYSTEMD_CALL_MS / 1000).returncode == 0

    @contextlib.contextmanager
    def _created(self) -> Iterator[None]:
        """Creates the scope around a placeholder process, which exits when its input closes."""
        command = ["systemd-run", "--scope", "--quiet", "--collect", f"--unit={self.unit}", f"--slice={_SLICE}"]
        command += [*(f"--property={setting}" for setting in _PROPERTIES), "sh", "-c", "echo; read -r line"]
        pipe = subprocess.PIPE
        with subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as placeholder:
            assert placeholder.stdout is not None
            if not placeholder.stdout.readline():
                reason = placeholder.communicate()[1].strip()
                raise RuntimeUnavailable(f"cannot create {self.unit}: {reason}; see: systemctl status {self.unit}")
            # The supervisor can enable controllers only while the scope's own cgroup has no process.
            for mount in _service_cgroups():
                self._move(mount, placeholder.pid)
            yield

    def _move_keeper(self, mount: Path, source: Path) -> None:
        for _ in range(_MOVE_ROUNDS):
            members = map(int, (source / "cgroup.procs").read_text(encoding="ascii").split())
            moving = [pid for pid in members if descends_from_keeper(pid)]
            if not moving:
                return
            for pid in moving:
                self._move(mount, pid)

    def _move(self, mount: Path, pid: int) -> None:
        leaf = mount / _SLICE / self.unit / _RUNTIME_LEAF
        leaf.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(ProcessLookupError):
            (leaf / "cgroup.procs").write_text(str(pid), encoding="ascii")


def descends_from_keeper(pid: int) -> bool:
    """Returns whether a process is a keeper or one of a keeper's descendants."""
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        while pid > 1:
            if b"orch_runtime.keeper" in Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0"):
                return True
            pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
    return False


def _service_cgroups() -> dict[Path, Path]:
    """Returns orchd's own cgroup directory by mount point, for each hierarchy in which systemd tracks the service."""
    controllers, unified = read_cgroup_mounts()
    directories = {}
    for line in Path("/proc/self/cgroup").read_text(encoding="utf-8").splitlines():
        _, names, path = line.split(":", 2)
        mount = controllers.get(names.split(",")[0]) if names else unified
        if mount and PurePosixPath(path).suffix == ".service":
            directories[Path(mount)] = Path(mount + path)
    return directories
