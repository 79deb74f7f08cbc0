"""The parent side of `create`, which sets up a container without starting its program."""

from __future__ import annotations

import _socket  # the C module: `socket` is slow to import
import os
import pwd
import time

from orch_kernel import KernelError
from orch_kernel import process as kernel
from orch_kernel.user_namespace import in_user_namespace
from orch_runtime.capabilities import last_capability
from orch_runtime.child.steps import join_cgroups
from orch_runtime.errors import InvalidConfig, RuntimeFailure, StartFailed
from orch_runtime.oci import filesystem, init
from orch_runtime.oci.cgroup import ContainerCgroup
from orch_runtime.oci.config.process import unknown_key_warnings
from orch_runtime.oci.config.spec import ContainerSpec, read_spec
from orch_runtime.oci.program import drop_missing_capabilities
from orch_runtime.oci.state import CONFIG_FILE, START_SOCKET, ContainerRecord, StateDirectory, oci_state, process_state
from orch_runtime.values import read_json, replace, value, write_json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

_SETUP_TIMEOUT_S = 300.0
_MAX_CONFIG_BYTES = 16 << 20


@value
class CreateRequest:
    """The command-line options for a new container.

    `console` is a connected socket's descriptor, or -1. `notify` is the host's NOTIFY_SOCKET, or empty.
    """

    id: str
    bundle: str
    config_path: str
    pid_file: str
    console: int
    preserved: tuple[int, ...]
    pivot: bool
    with_cgroup: bool
    notify: str


def read_config(path: str) -> tuple[dict[str, Any], str]:
    """Reads a JSON object from a file and returns it with the original text.

    Raises:
        InvalidConfig: The file is unreadable, too large or not a JSON object.
    """
    try:
        with open(path, encoding="utf-8") as file:
            text = file.read(_MAX_CONFIG_BYTES + 1)
    except OSError as error:
        raise InvalidConfig(path, f"{error.strerror}: --bundle must name a directory with config.json") from error
    except ValueError as error:
        raise InvalidConfig(path, f"is not UTF-8: {error}") from error
    if len(text) > _MAX_CONFIG_BYTES:
        raise InvalidConfig(path, f"is larger than {_MAX_CONFIG_BYTES} bytes")
    try:
        document = read_json(text)
    except (ValueError, RecursionError) as error:
        raise InvalidConfig(path, f"is not valid JSON: {error}") from error
    if not isinstance(document, dict):
        raise InvalidConfig(path, "must be a JSON object")
    return document, text


def cgroup_path(spec_path: str, container_id: str) -> str:
    """Returns the container's cgroup path, from `linux.cgroupsPath` or a default.

    Engines that use the systemd driver write SLICE:PREFIX:NAME. This runtime does not register cgroups with systemd,
    which may alter unknown cgroups inside its slices. Such a cgroup is therefore created outside the slice.
    """
    if not spec_path:
        return f"/orch-runtime-{container_id}"
    if ":" in spec_path and not spec_path.startswith("/"):
        _, prefix, name = f"{spec_path}::".split(":")[:3]
        spec_path = "-".join(part for part in (prefix, name or container_id) if part)
    return "/" + spec_path.strip("/")


def write_pid_file(path: str, pid: int) -> None:
    """Writes a PID file atomically."""
    if path:
        temporary = f"{path}.orch-{os.getpid()}"
        with open(temporary, "w", encoding="ascii") as file:
            file.write(str(pid))
        os.rename(temporary, path)


def preserved_descriptors(count: int) -> tuple[int, ...]:
    """Returns the open descriptors among the first `count` after stderr. Call this before opening any files."""
    opened = []
    for fd in range(3, 3 + count):
        try:
            os.fstat(fd)
        except OSError:
            continue
        opened.append(fd)
    return tuple(opened)


def _user_name(uid: int) -> str:
    try:
        return pwd.getpwuid(uid).pw_name
    except KeyError:
        return str(uid)  # the UID has no passwd entry


def _listen(directory: str) -> _socket.socket:
    directory_fd = os.open(directory, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
    listener = _socket.socket(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
    listener.bind(f"/proc/self/fd/{directory_fd}/{START_SOCKET}")
    listener.listen(1)
    os.close(directory_fd)
    return listener


def _open_shared_mounts(spec: ContainerSpec) -> int:
    """Opens the mount namespace that the container shares. Returns -1 if it has its own."""
    if "mount" in spec.new_namespaces:
        return -1
    return os.open(dict(spec.joined_namespaces).get("mount", "/proc/self/ns/mnt"), os.O_RDONLY | os.O_CLOEXEC)


def _set_oom_score(pid: int, score: int | None) -> None:
    if score is None:
        return
    try:
        with open(f"/proc/{pid}/oom_score_adj", "r+", encoding="ascii") as file:
            if int(file.read()) != score:
                file.seek(0)
                file.write(str(score))
    except OSError as error:
        raise KernelError(
            f"process.oomScoreAdj = {score}", error.errno or 0, "(lowering it needs CAP_SYS_RESOURCE)"
        ) from error


def receive(channel: _socket.socket) -> bytes:
    """Receives one message from a child.

    Raises:
        StartFailed: The child reported an error, exited or timed out.
    """
    try:
        data = channel.recv(65536)
    except TimeoutError as error:
        raise StartFailed(f"the container's set-up did not finish within {_SETUP_TIMEOUT_S:g} s", 1) from error
    except OSError:
        data = b""
    if data.startswith(init.FAILED):
        raise init.parse_failure(data)
    if not data:
        raise StartFailed("the container's init process was killed during set-up", 1)
    return data


def kill_child(pid: int) -> None:
    """Kills and reaps a child process."""
    try:
        os.kill(pid, 9)
        os.waitpid(pid, 0)
    except (ProcessLookupError, ChildProcessError):
        return


class Launcher:
    """The creation of one container, which is rolled back on failure."""

    def __init__(self, store: StateDirectory, request: CreateRequest) -> None:
        self._store = store
        self._request = request
        self.config, self._config_text = read_config(request.config_path)
        self.spec = read_spec(self.config, request.bundle)
        if "user" in self.spec.new_namespaces and not self.spec.uid_maps:
            from orch_runtime.id_maps import default_maps  # noqa: PLC0415 -- user namespaces only

            self.spec = replace(self.spec, uid_maps=default_maps("uid_map"), gid_maps=default_maps("gid_map"))
        if not os.path.isdir(self.spec.rootfs):
            raise InvalidConfig("root.path", f"{self.spec.rootfs} is not a directory")
        if self.spec.process.terminal and request.console < 0:
            raise InvalidConfig("process.terminal", "needs --console-socket, or `run` in the foreground")
        if not self.spec.process.terminal and request.console >= 0:
            raise InvalidConfig("--console-socket", "requires process.terminal")
        self._seccomp = None
        if self.spec.seccomp is not None:
            from orch_runtime.oci.filter_cache import cached_filter  # noqa: PLC0415 -- not every container has a filter

            self._seccomp = cached_filter(self.spec.seccomp, store.root)
        self.warnings = unknown_key_warnings(self.spec.unknown_keys)
        self._cgroup: ContainerCgroup | None = None
        kinds = self.spec.new_namespaces | {kind for kind, _ in self.spec.joined_namespaces}
        if "user" not in kinds:
            self.warnings += drop_missing_capabilities(self.spec.process)
        self.pid = 0

    def _open_cgroup(self) -> ContainerCgroup:
        if not self._request.with_cgroup:
            return ContainerCgroup("")
        path = cgroup_path(self.spec.cgroups_path, self._request.id)
        try:
            cgroup = ContainerCgroup(path)
            cgroup.create()
            if cgroup.processes():
                raise InvalidConfig(
                    "linux.cgroupsPath", f"{path} already has processes; give each container its own cgroup"
                )
        except (RuntimeFailure, KernelError, OSError) as error:
            if isinstance(error, InvalidConfig) or not (os.geteuid() or in_user_namespace()):
                raise
            # Like other runtimes, tolerate this for non-root users, who usually cannot create cgroups.
            self.warnings.append(f"the container runs without a cgroup or limits: {error}")
            return ContainerCgroup("")
        return cgroup

    def _record(self, cgroup: ContainerCgroup) -> ContainerRecord:
        return ContainerRecord(
            id=self._request.id,
            oci_version=self.spec.oci_version,
            bundle=self._request.bundle,
            rootfs=self.spec.rootfs,
            created=time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime()) + f".{time.time_ns() % 10**9:09d}Z",
            owner=_user_name(os.geteuid()),
            pid=self.pid,
            start_time=process_state(self.pid)[1],
            cgroup=cgroup.path,
            annotations=self.spec.annotations,
        )

    def create(self) -> ContainerRecord:
        """Creates the container without starting its program.

        Raises:
            RuntimeFailure, KernelError: Creation failed and was rolled back.
        """
        directory = self._store.create(self._request.id)
        try:
            descriptor = os.open(
                f"{directory}/{CONFIG_FILE}", os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600
            )
            with open(descriptor, "w", encoding="utf-8") as file:
                file.write(self._config_text)
            if self._request.notify:
                from orch_runtime.oci.notify import with_notification  # noqa: PLC0415 -- rarely needed

                self.spec = with_notification(self.spec, directory, self._request.notify)
            self._cgroup = self._open_cgroup()
            self.warnings += self._cgroup.apply(self.spec.resources, new=True)
            record = self._launch(directory, self._cgroup)
            self._store.save(record)
            write_pid_file(self._request.pid_file, record.pid)
        except BaseException:
            self._undo()
            raise
        return record

    def _undo(self) -> None:
        if self.pid:
            kill_child(self.pid)
        if self._cgroup is not None:
            try:
                self._cgroup.kill()
                self._cgroup.remove()
            except (RuntimeFailure, KernelError) as failure:
                self.warnings.append(str(failure))
            hooks = self.spec.hooks.get("poststop", ()) if self.pid else ()
            if hooks:
                from orch_runtime.oci.hooks import run_hooks_leniently  # noqa: PLC0415 -- few containers have hooks

                self.pid = 0
                state = write_json(oci_state(self._record(self._cgroup), "stopped")).encode()
                self.warnings += run_hooks_leniently(hooks, state, "poststop")
        self._store.remove(self._request.id)

    def _clone(self, setup: init.Setup, cgroup: ContainerCgroup) -> int:
        """Forks the container's init process, which waits until its ID maps are written. Returns its PID."""
        spec = self.spec
        if spec.joined_namespaces or "time" in spec.new_namespaces:
            intermediate = os.fork()
            if intermediate == 0:
                init.run_intermediate(setup, cgroup.join_paths())
            try:
                return int(receive(setup.ours))
            finally:
                os.waitpid(intermediate, 0)
        pid, _ = kernel.clone3(init.clone_flags(spec))
        if pid == 0:
            init.run_container(setup)
        self.pid = pid
        join_cgroups(cgroup.join_paths(), pid)
        return pid

    def _launch(self, directory: str, cgroup: ContainerCgroup) -> ContainerRecord:
        if os.geteuid() == 0:
            # Do this before the container can see us, because our /proc/PID exposes the host.
            kernel.prctl(kernel.PR_SET_DUMPABLE, 0)
        ours, theirs = _socket.socketpair(_socket.AF_UNIX, _socket.SOCK_SEQPACKET)
        ours.settimeout(_SETUP_TIMEOUT_S)
        listener = _listen(directory)
        preopened = filesystem.preopen_mounts(self.spec)
        setup = init.Setup(
            spec=self.spec,
            ours=ours,
            channel=theirs,
            listener=listener,
            console=self._request.console,
            preserved=self._request.preserved,
            cgroup_mounts=tuple(cgroup.container_mounts()),
            cgroup_path=cgroup.path,
            last_capability=last_capability(),
            pivot=self._request.pivot,
            seccomp=self._seccomp,
            binds=preopened,
            shared_mounts=_open_shared_mounts(self.spec),
        )
        self.pid = self._clone(setup, cgroup)
        theirs.close()
        listener.close()
        for tree in preopened.values():
            os.close(tree)
        if "user" in self.spec.new_namespaces:
            from orch_runtime.id_maps import write_maps  # noqa: PLC0415 -- user namespaces only

            write_maps(self.pid, self.spec.uid_maps, self.spec.gid_maps)
        _set_oom_score(self.pid, self.spec.process.oom_score_adj)
        if self.spec.network_devices:
            from orch_runtime.oci.network_devices import move_devices  # noqa: PLC0415 -- rarely needed

            move_devices(self.spec.network_devices, self.pid)
        ours.send(init.MAPPED)
        receive(ours)
        record = self._record(cgroup)
        # OCI runtime.md, "State": a container is `created` once its environment exists, which is before the hooks run.
        state = write_json(oci_state(record, "created")).encode() if self.spec.hooks else b"{}"
        for stage in ("prestart", "createRuntime"):
            if stage in self.spec.hooks:
                from orch_runtime.oci.hooks import run_hooks  # noqa: PLC0415 -- few containers have hooks

                run_hooks(self.spec.hooks[stage], state, stage)
        ours.send(init.GO + state)
        if setup.shared_mounts >= 0:
            from orch_runtime.oci.mount_holder import hold_mounts  # noqa: PLC0415 -- rarely needed

            hold_mounts(ours, self.pid)
            receive(ours)
        receive(ours)
        ours.close()
        return record
