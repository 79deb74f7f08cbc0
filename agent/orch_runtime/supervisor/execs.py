"""Runs commands inside containers, for health checks and `exec`.

A command's output is either captured or streamed. For streaming, the client sends stdin, stdout and stderr, or a Unix
socket on which it receives the master of a new terminal. A streaming command is terminated when its client disconnects,
unless it was detached.
"""

from __future__ import annotations

import errno
import json
import os
import socket
import time
from collections import Counter

from orch_kernel import KernelError
from orch_runtime import names
from orch_runtime.child.exec_command import run_exec_child
from orch_runtime.errors import InvalidConfig, SupervisorRefused, WrongState
from orch_runtime.keeper import start_time
from orch_runtime.supervisor.commands import RECORD_PREFIX, RunningCommand, StreamingCommand
from orch_runtime.supervisor.container import read_request
from orch_runtime.supervisor.files import close_all
from orch_runtime.supervisor.launch import check_descriptor_headroom, restrict_mknod

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from orch_runtime.plan import ProcessPlan
    from orch_runtime.supervisor.commands import Done
    from orch_runtime.supervisor.container import Container
    from orch_runtime.supervisor.core import Supervisor
    from orch_runtime.supervisor.fork_server import ForkServer

#: The most commands with captured output (health checks and hooks) that can run in one container. There is no node-wide
#: limit, because another container could use it up.
MAX_CAPTURED = 16
#: The most streaming commands that can run on the node. Each owner may use half of what the other owners leave free,
#: and can always run one.
MAX_STREAMING = 512
#: The number of file descriptors that must remain free for a command to start. It is half of what new containers must
#: leave free, which leaves enough for a few commands.
_RESERVED_DESCRIPTORS = 64
_FEW_COMMANDS = 8
MAX_TIMEOUT_MS = 24 * 3600 * 1000


class Execs:
    """Starts and tracks the commands that are exec'd in the node's containers, such as health checks."""

    def __init__(self, supervisor: Supervisor, *, keeper_forks: ForkServer, own_forks: ForkServer) -> None:
        self._supervisor = supervisor
        self._keeper_forks = keeper_forks
        self._own_forks = own_forks
        self._captured: Counter[Container] = Counter()
        self._streaming: dict[int, StreamingCommand] = {}
        supervisor.on_other_exit = self._on_exit

    @property
    def running(self) -> int:
        """The number of exec'd commands that are running in the node's containers."""
        return self._captured.total() + len(self._streaming)

    def _check(self, container: Container) -> None:
        if container.status != names.STATUS_RUNNING:
            raise WrongState(f"container {container.id} is {container.status}; exec requires a running container")
        # The check is skipped for the first few commands, because counting descriptors is slow on older kernels.
        if self.running >= _FEW_COMMANDS:
            check_descriptor_headroom(_RESERVED_DESCRIPTORS)

    def collect(
        self, container: Container, request: dict[str, object], done: Done, refuse: Callable[[Exception], None]
    ) -> None:
        """Runs a command in a container and captures its output, as for a health check.

        When the command exits, `done` receives the fields of `protocol.ExecResult`. If the request sets `reap`, the
        command's descendants are killed when it exits. `refuse` is called instead of `done` if the node turns out to
        lack the resources to start the command.

        Raises:
            WrongState: The container is not running, or has too many unfinished commands.
            InvalidConfig: The request is invalid.
            SupervisorRefused: The supervisor is running out of file descriptors.
        """
        self._check(container)
        if self._captured[container] >= MAX_CAPTURED:
            raise WrongState(
                f"container {container.id} has {MAX_CAPTURED} unfinished health checks and hooks; restart it"
            )
        limit = _integer(request, "max_output_bytes", 65536, 0, names.MAX_EXEC_OUTPUT_BYTES)
        timeout_ms = _integer(request, "timeout_ms", 30_000, 1, MAX_TIMEOUT_MS)
        confined = _confined(container, request)
        reap = bool(request.get("reap"))
        output, output_writer = os.pipe2(os.O_CLOEXEC)
        try:
            status, status_writer = os.pipe2(os.O_CLOEXEC)
        except OSError:
            close_all([output, output_writer])
            raise
        streams = {"stdout": output_writer, "stderr": output_writer}
        pipes = self._supervisor.pipes
        try:
            pipes.register(output)
            pid, pidfd = self._fork(container, confined, streams, status_writer, is_streaming=False, reap=reap)
        except BaseException:
            pipes.close(output, status)
            raise
        finally:
            os.close(status_writer)
            pipes.close(output_writer)

        def on_done(result: dict[str, object]) -> None:
            self._captured -= Counter([container])  # Subtracting a Counter also removes the entry when it reaches zero.
            hit_own_limit = command.exhaustion_errno == errno.EAGAIN and self._is_full(container)
            if not command.exhaustion_errno or hit_own_limit:
                done(result)
            else:
                refuse(SupervisorRefused(f"the node is short of resources: {os.strerror(command.exhaustion_errno)}"))

        command = RunningCommand(self._supervisor, pid, pidfd, status, on_done)
        command.collect(output, limit)
        self._captured[container] += 1
        command.kill_after(timeout_ms, has_reaper=reap)

    def run(
        self,
        container: Container,
        request: dict[str, object],
        descriptors: Sequence[int],
        done: Done,
        started: Callable[[], None],
    ) -> StreamingCommand:
        """Starts a command in a container that is connected to the client's streams or a terminal, as for `orch exec`.

        `started` is called after execve, and `done` when the command exits. The caller still owns `descriptors`.

        Raises:
            WrongState: The container is not running.
            InvalidConfig: The request is invalid.
            SupervisorRefused: Too many commands are running.
        """
        self._check(container)
        owner = str(request.get("owner", ""))
        held = sum(command.owner == owner for command in self._streaming.values())
        if held and held >= MAX_STREAMING - len(self._streaming):
            raise SupervisorRefused(
                f"the container's owner runs {held} commands, which is its share of this node; end some of them"
            )
        timeout_ms = _integer(request, "timeout_ms", 0, 0, MAX_TIMEOUT_MS)
        confined = _confined(container, request)
        streams, size = _streams(request, descriptors)
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_STREAM)
        with ours, theirs:
            pid, pidfd = self._fork(container, confined, streams, theirs.fileno(), is_streaming=True, size=size)
            status = ours.detach()
        command = StreamingCommand(self._supervisor, pid, pidfd, status, done, container.directory)
        command.owner = owner
        self._streaming[pid] = command
        if timeout_ms:
            command.ends_at_monotonic_ms = time.monotonic_ns() // 1_000_000 + timeout_ms
            command.kill_after(timeout_ms)
        command.write_record()
        command.release(started)
        return command

    def _is_full(self, container: Container) -> bool:
        """Returns whether a container's PID limit leaves no room for two more processes: a command and its reaper."""
        try:
            usage = self._supervisor.cgroups.stats(container.cgroup)
        except OSError, KernelError:
            return False
        return 0 < usage.get("pids_limit", 0) < usage.get("pids_current", 0) + 2

    def _fork(
        self,
        container: Container,
        confined: ProcessPlan,
        streams: dict[str, int],
        status: int,
        *,
        is_streaming: bool,
        reap: bool = False,
        size: tuple[int, int] = (0, 0),
    ) -> tuple[int, int]:
        cgroups = self._supervisor.cgroups
        arguments = {
            "join": cgroups.exec_paths(container.cgroup),
            "process": restrict_mknod(confined, cgroups),
            "terminal_size": size,
            "is_streaming": is_streaming,
            "reap": reap,
        }
        descriptors = {**streams, "status": status, "pidfd": container.pidfd, "pid_namespace": container.pidfd}
        forks = self._keeper_forks if is_streaming else self._own_forks
        return forks.fork(run_exec_child, arguments, descriptors)

    def _on_exit(self, pid: int, start: int, status: int) -> None:
        command = self._streaming.get(pid)
        if command is not None and command.start_time == start:
            del self._streaming[pid]
            command.finish(status if status >= 0 else 128 - status)

    def restore(self, container: Container) -> None:
        """Adopts the streaming exec commands of a container after a restart of the supervisor.

        Detached commands keep running until their deadline, if they have one. The other commands have lost their
        client, and get SIGHUP and then SIGKILL.
        """
        for name in os.listdir(container.directory):
            number = name.removeprefix(RECORD_PREFIX)
            if not name.startswith(RECORD_PREFIX) or not number.isdigit():
                continue
            with open(f"{container.directory}/{name}", "rb") as file:
                record = json.load(file)
            pid = int(number)
            if start_time(pid) != record["start_time"]:  # The command has exited.
                os.unlink(f"{container.directory}/{name}")
                continue
            command = StreamingCommand(self._supervisor, pid, -1, -1, _discard_result, container.directory)
            self._streaming[pid] = command
            command.owner = record.get("owner", "")
            command.drain(self._supervisor.store.restored.pop(command.store_name, []))
            if not record["detached"]:
                command.hang_up()
            elif record["ends_at_monotonic_ms"]:
                command.kill_after(max(record["ends_at_monotonic_ms"] - time.monotonic_ns() // 1_000_000, 0))


def _discard_result(_result: dict[str, object]) -> None:
    """Discards the result of a command that has no client."""


def _confined(container: Container, request: dict[str, object]) -> ProcessPlan:
    plan = read_request(container.directory)["plan"]
    assert isinstance(plan, dict)
    return {**_merge(plan["process"], request), "oom_score_adj": plan["oom_score_adj"] or 0}


def _streams(request: dict[str, object], descriptors: Sequence[int]) -> tuple[dict[str, int], tuple[int, int]]:
    """Validates the descriptors of a streaming exec request, and returns them by name with the terminal's size.

    The names are "stdin", "stdout" and "stderr", or "console" for the socket over which a terminal is sent. The size is
    (rows, columns), or (0, 0) without a terminal.
    """
    if request.get("terminal"):
        if len(descriptors) != 1:
            raise InvalidConfig("descriptors", "must be one unix socket, over which the terminal is sent")
        size = (_integer(request, "rows", 0, 0, 65535), _integer(request, "columns", 0, 0, 65535))
        return {"console": descriptors[0]}, size
    if len(descriptors) != 3:
        raise InvalidConfig("descriptors", "must be stdin, stdout and stderr, or none")
    return dict(zip(("stdin", "stdout", "stderr"), descriptors, strict=True)), (0, 0)


def _integer(request: dict[str, object], key: str, default: int, low: int, high: int) -> int:
    value = request.get(key, default)
    if not isinstance(value, int) or not low <= value <= high:
        raise InvalidConfig(key, f"must be a number between {low} and {high}, not {value!r}")
    return value


def _texts(request: dict[str, object], key: str) -> list[str]:
    value = request.get(key) or []
    if not isinstance(value, list) or not all(isinstance(entry, str) and "\0" not in entry for entry in value):
        raise InvalidConfig(key, "must be a list of strings")
    return value


def _merge(base: ProcessPlan, request: dict[str, object]) -> ProcessPlan:
    """Returns the process settings for an exec command: the container's own, overridden by the request.

    The request supplies the arguments, and optionally more environment variables, a working directory and a user.
    """
    args = _texts(request, "args")
    if not args or not args[0]:
        raise InvalidConfig("args", "must name a program")
    env = _texts(request, "env")
    for entry in env:
        if "=" not in entry:
            raise InvalidConfig("env", f"{entry!r} must have the form NAME=value")
    cwd = request.get("cwd") or base["cwd"]
    user = request.get("user") or ""
    if not isinstance(cwd, str) or not cwd.startswith("/") or "\0" in cwd:
        raise InvalidConfig("cwd", f"must be an absolute path, not {cwd!r}")
    if not isinstance(user, str) or "\0" in user:
        raise InvalidConfig("user", "must be a string")
    merged: ProcessPlan = {**base, "args": args, "env": [*base["env"], *env], "cwd": cwd}
    if user:
        merged["user"] = {**base["user"], "name": user, "additional_gids": [], "groups": []}
    return merged
