"""Runs the RUN steps of a build in the node's container runtime.

Steps are confined like tasks, with the default capabilities and masked paths. /etc/resolv.conf and /etc/hosts are
mounted for name resolution. Mount points that the image did not contain are removed from the layer afterwards.
"""

import contextlib
import os
import select
import stat
import threading
import time
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from orch_builder.containers import step_containers
from orch_builder.containers.runner import Output, StepCommand, StepMount
from orch_builder.errors import BuildError
from orch_images.errors import ArchiveRefused
from orch_images.layers.merged import MergedTree, PathProblem
from orch_images.layers.size_limit import LayerLimit
from orch_kernel import KernelError
from orch_kernel.private_root import outside
from orch_proto import defaults
from orch_runtime import pipe_server
from orch_runtime.capabilities import NUMBERS
from orch_runtime.client import RuntimeClient
from orch_runtime.config import (
    CAPABILITIES_WITHOUT_NET_RAW,
    DEFAULT_CAPABILITIES,
    DEFAULT_MOUNTS,
    ContainerConfig,
    Mount,
    compile_config,
)
from orch_runtime.config.default_seccomp import default_profile
from orch_runtime.config.seccomp_profile import Host, resolve_profile
from orch_runtime.config.unconfined import unconfine
from orch_runtime.errors import RuntimeFailure, RuntimeUnavailable
from orch_runtime.names import STATUS_EXITED
from orch_runtime.plan import OverlayRootfs, Plan
from orch_runtime.protocol import ContainerState

#: How long a RUN command may take. This is generous, because compiling can take many minutes.
RUN_TIMEOUT_S = 3600.0
#: Longer output lines are split, as in Docker's logs.
LINE_BYTES_MAX = 16 * 1024
_RECONNECT_S = 10.0
_HOST_FILES = ("/etc/resolv.conf", "/etc/hosts")
_POLL_S = (0.001, 0.1)
_STOP_POLL_S = 0.25
_OOM_SCORE_MAX = 1000
_PIPES = pipe_server.PipeServer()


class RuntimeStepRunner:
    """A `StepRunner` backed by the runtime's supervisor. Several builds may share one instance."""

    def __init__(
        self,
        socket_path: str,
        *,
        timeout_s: float = RUN_TIMEOUT_S,
        layer_bytes: int = defaults.BUILD_STEP_BYTES,
        quota_group: str = "",
    ) -> None:
        """Creates a runner that starts containers through the supervisor at `socket_path`.

        Each command may run for `timeout_s` seconds and write `layer_bytes` to its layer. With a `quota_group`,
        commands share that group's memory limit with the tasks in the group.
        """
        self._quota_group = quota_group
        self._socket_path = socket_path
        self._timeout_s = timeout_s
        self._layer_bytes = layer_bytes

    def run(self, command: StepCommand, output: Output) -> int:
        """Runs a RUN step's command in a container and returns its exit code (128 + n for signal n).

        Raises:
            BuildError: the runtime is unavailable, or the command failed to start, was cancelled, or exceeded its time,
                memory or disk limit.
        """
        deadline = time.monotonic() + self._timeout_s
        container_id = step_containers.new_id()
        read_fd, write_fd = os.pipe2(os.O_CLOEXEC)
        error_read_fd, error_fd = os.pipe2(os.O_CLOEXEC)
        outputs = {read_fd: output, error_read_fd: partial(output, is_error=True)}
        try:
            with self._connect() as client, open(os.devnull, "rb") as null:  # noqa: PTH123
                try:
                    outside(lambda: _PIPES.register(read_fd, write_fd, error_read_fd, error_fd))
                    plan = _plan(command, container_id)
                    # If the group runs out of memory, the OOM killer should pick the step rather than a task.
                    if self._quota_group:
                        plan["group"], plan["oom_score_adj"] = self._quota_group, _OOM_SCORE_MAX
                    stderr = error_fd if command.splits_streams else write_fd
                    started = client.run(plan, descriptors=(null.fileno(), write_fd, stderr))
                finally:
                    _PIPES.close(write_fd, error_fd)
            limit = LayerLimit(command.upper_dir, started.pid, self._layer_bytes)
            is_drained = self._follow(outputs, deadline, command.stop, limit)
            exit_state = self._wait_for_exit(container_id, deadline, limit) if is_drained else None
            if command.stop is not None and command.stop.is_set():
                raise BuildError("the command was cancelled because another build step failed")
            if not exit_state:
                raise BuildError(f"the command was stopped after {self._timeout_s:g} s; split it into shorter steps")
            return _exit_code(exit_state, has_quota=bool(self._quota_group))
        except (RuntimeFailure, KernelError, ConnectionResetError) as error:
            raise BuildError(f"the command could not be run: {error}") from error
        finally:
            _PIPES.close(read_fd, error_read_fd)
            self._delete_container(container_id)
            _remove_mount_targets(command)

    def _connect(self) -> RuntimeClient:
        return outside(lambda: RuntimeClient(self._socket_path))

    @staticmethod
    def _follow(
        outputs: Mapping[int, Output], deadline: float, stop: threading.Event | None, limit: LayerLimit
    ) -> bool:
        """Passes each line that the command writes to the callback for its pipe, until all pipes are closed.

        `outputs` maps file descriptors to callbacks. Returns True at end of file, and False if the deadline passes or
        `stop` is set first.
        """
        pending = dict.fromkeys(outputs, b"")
        readable = select.poll()  # select() cannot handle file descriptors above 1023
        pipes = {}
        for descriptor in outputs:
            channel = _PIPES.channels[descriptor]
            pipes[channel.fileno()] = (descriptor, channel)
            readable.register(channel, select.POLLIN)
            pipe_server.request(channel, os.read, pipe_server.CHUNK_BYTES)
        while pending:
            left_s = deadline - time.monotonic()
            if left_s <= 0 or (stop is not None and stop.is_set()):
                return False
            _check_space(limit)
            for ready, _ in readable.poll(min(left_s, _STOP_POLL_S) * 1000):
                descriptor, channel = pipes[ready]
                data = pipe_server.response(channel)
                lines, rest = _split_lines(pending.pop(descriptor) + data, has_ended=not data)
                for line in lines:
                    # Progress bars redraw their line. Keep only the final state.
                    outputs[descriptor](line.decode("utf-8", "replace").rstrip("\r").rpartition("\r")[2])
                if data:
                    pending[descriptor] = rest
                    pipe_server.request(channel, os.read, pipe_server.CHUNK_BYTES)
                else:
                    readable.unregister(channel)
        return True

    def _wait_for_exit(self, container_id: str, deadline: float, limit: LayerLimit) -> ContainerState | None:
        """Polls a step's container until it has exited, and returns its state, or None on timeout.

        A command may keep running long after it has closed its output.
        """
        wait_s, max_wait_s = _POLL_S
        unavailable_since: float | None = None
        while time.monotonic() < deadline:
            try:
                with self._connect() as client:
                    state = client.state(container_id)
                unavailable_since = None
            except RuntimeUnavailable:
                # The supervisor is being restarted; the container and its exit code survive that.
                unavailable_since = unavailable_since or time.monotonic()
                if time.monotonic() - unavailable_since > _RECONNECT_S:
                    raise
            else:
                if state.status == STATUS_EXITED:
                    return state
            _check_space(limit)
            time.sleep(wait_s)
            wait_s = min(wait_s * 2, max_wait_s)
        return None

    def _delete_container(self, container_id: str) -> None:
        # If the runtime is unavailable, the agent removes the abandoned container later.
        with contextlib.suppress(RuntimeFailure, KernelError), self._connect() as client:
            client.delete(container_id, force=True)


def _split_lines(output: bytes, *, has_ended: bool) -> tuple[list[bytes], bytes]:
    """Splits a command's output into complete lines and an unfinished remainder, and returns both.

    A remainder longer than `LINE_BYTES_MAX` is cut into lines, and so is any remainder once the output `has_ended`.
    """
    *lines, rest = output.split(b"\n")
    waiting_bytes_max = 0 if has_ended else LINE_BYTES_MAX
    while len(rest) > waiting_bytes_max:
        lines.append(rest[:LINE_BYTES_MAX])
        rest = rest[LINE_BYTES_MAX:]
    return lines, rest


def _check_space(limit: LayerLimit) -> None:
    if violation := outside(limit.violation):  # The check reads the container's /proc, which the build's sandbox hides.
        raise BuildError(f"the command was stopped: {violation}; split it into several steps")


def _capabilities(command: StepCommand) -> tuple[str, ...]:
    if command.is_insecure:
        return tuple(NUMBERS)
    if command.host_network or (command.network and command.network.is_confined):
        return CAPABILITIES_WITHOUT_NET_RAW
    return DEFAULT_CAPABILITIES


def _plan(command: StepCommand, container_id: str) -> Plan:
    settings = command.settings
    config = ContainerConfig(
        args=command.args,
        env=list(command.env),
        cwd=command.working_dir,
        hostname="build",
        host_network=command.host_network,
        capabilities=_capabilities(command),
        # Off as in Docker, so that sudo works. The flag would protect nothing, because a Dockerfile can say USER root.
        no_new_privileges=False,
        seccomp=resolve_profile(default_profile(), DEFAULT_CAPABILITIES, Host.local()),
        rlimits={name.lower(): values for name, values in settings.ulimits.items()},
    )
    netns_path = None
    if command.network and not command.host_network:
        netns_path = command.network.namespace()
    for path in _HOST_FILES:
        has_extra_hosts = path == "/etc/hosts" and settings.hosts
        if Path(path).exists() or has_extra_hosts:
            config.mounts.append(_host_file(path, command))
    if settings.shm_bytes:
        config.resize_shm(settings.shm_bytes)
    config.mounts += [_mount_entry(mount) for mount in command.mounts]
    if command.is_insecure:
        outside(lambda: unconfine(config))  # This lists the node's devices, which the build's sandbox hides.
    rootfs = OverlayRootfs(command.lower_dirs, command.upper_dir, command.work_dir)
    # Compiling reads the kernel's capabilities from /proc, so it runs outside the build's sandbox.
    return outside(
        lambda: compile_config(
            config, rootfs=rootfs, container_id=container_id, netns_path=netns_path, user=command.user
        )
    )


def _host_file(path: str, command: StepCommand) -> Mount:
    """Writes a step's /etc/hosts or /etc/resolv.conf, and returns a read-only bind mount of the file.

    The step gets a copy rather than the node's own file, so that it cannot take a lock on the original.
    """
    original = Path(path)
    text = original.read_text(encoding="utf-8", errors="surrogateescape") if original.exists() else ""
    if path == "/etc/resolv.conf" and command.network:
        text = command.network.resolv_conf()
    if path == "/etc/hosts" and command.settings.hosts:
        lines = "".join(f"{address}\t{name}\n" for name, address in command.settings.hosts.items())
        text = f"{text.rstrip()}\n{lines}"
    source = Path(command.work_dir).with_name(original.name)
    source.write_text(text, encoding="utf-8", errors="surrogateescape")
    source.chmod(0o644)
    return Mount(path, "bind", str(source), ("ro", "nosuid", "nodev", "noexec"))


def _mount_entry(mount: StepMount) -> Mount:
    access = "ro" if mount.read_only else "rw"
    if not mount.source:
        return Mount(mount.target, "tmpfs", options=(access, "nosuid", "nodev", *mount.options))
    # The supervisor opens the source outside the build's sandbox, where a symlink could lead anywhere on the node.
    return Mount(mount.target, "bind", mount.source, (access, "nosuid", "nodev"), no_symlinks=True)


def _exit_code(state: ContainerState, *, has_quota: bool) -> int:
    if not state.exit_known:
        raise BuildError("the command's exit code was lost because the runtime crashed; build again")
    if state.oom_killed and state.exit_code != 0:
        remedy = (
            "ask an admin to raise your quota, which builds share with tasks" if has_quota else "add memory to the node"
        )
        raise BuildError(f"the command ran out of memory and was killed; {remedy}, or make the step use less")
    return state.exit_code


def _remove_mount_targets(command: StepCommand) -> None:
    """Removes from a finished step's layer the empty files and directories that served as mount points.

    Parent directories that overlayfs copied up only to hold a mount point are removed too.
    """
    below, upper = MergedTree(command.lower_dirs), MergedTree((command.upper_dir,))
    for named in _mount_targets(command):
        try:
            path = below.resolve(named)
            known = below.lookup(path, follow=False)
            created = upper.lookup(path, follow=False)
        except PathProblem:
            continue
        if created is None or created.path != path:  # The command may have replaced a parent directory with a symlink.
            continue
        status = created.status
        is_empty_file = stat.S_ISREG(status.st_mode) and status.st_size == 0
        # A directory that is not empty stays, because the command wrote to it.
        with contextlib.suppress(OSError, ArchiveRefused), created.layer() as root:
            parent, name = root.parent(path)
            if stat.S_ISDIR(status.st_mode):
                # A directory that matches its lower copy was only copied up to hold a mount point.
                if known is None or _same_owner_and_mode(status, known.status):
                    os.rmdir(name, dir_fd=parent)
            elif known is None and is_empty_file:
                os.unlink(name, dir_fd=parent)


def _same_owner_and_mode(first: os.stat_result, other: os.stat_result) -> bool:
    return (first.st_mode, first.st_uid, first.st_gid) == (other.st_mode, other.st_uid, other.st_gid)


def _mount_targets(command: StepCommand) -> Iterator[str]:
    targets = {mount.target for mount in DEFAULT_MOUNTS} | set(_HOST_FILES)
    targets |= {mount.target for mount in command.mounts}
    parents = {str(parent) for target in targets for parent in Path(target).parents} - {"/"}
    yield from sorted(targets | parents, key=len, reverse=True)
