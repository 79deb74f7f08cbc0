"""The supervisor's request handlers."""

from __future__ import annotations

import os

from orch_kernel import KernelError, fdstore
from orch_runtime import names
from orch_runtime.code_version import code_version
from orch_runtime.errors import ContainerNotFound, InvalidConfig, RuntimeFailure, SupervisorRefused, WrongState
from orch_runtime.supervisor.attach import attach, close_input
from orch_runtime.supervisor.files import close_all
from orch_runtime.supervisor.quota_groups import check_group
from orch_runtime.supervisor.usage import container_usage

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.plan import LimitsPlan
    from orch_runtime.supervisor.commands import StreamingCommand
    from orch_runtime.supervisor.container import Container
    from orch_runtime.supervisor.core import Supervisor
    from orch_runtime.supervisor.execs import Execs
    from orch_runtime.supervisor.server import Handler, SupervisorPeer, SupervisorServer

PROTOCOL_VERSION = 1
_LIMIT_NAMES = {
    "memory_bytes": int,
    "memory_swap_bytes": int,
    "memory_reservation_bytes": int,
    "cpu_shares": int,
    "cpu_quota_us": int,
    "cpu_period_us": int,
    "pids_max": int,
    "cpus": str,
    "memory_nodes": str,
    "block_weight": int,
    "block_devices": list,
}


class Operations:
    """The handlers, one per protocol operation."""

    def __init__(self, supervisor: Supervisor, execs: Execs) -> None:
        self.supervisor = supervisor
        self.execs = execs
        self.server: SupervisorServer | None = None
        self._code = code_version()
        self._running: dict[tuple[SupervisorPeer, int], StreamingCommand] = {}
        self.handlers: dict[str, Handler] = {
            names.OP_CREATE: self._launch,
            names.OP_RUN: self._launch,
            names.OP_START: self._start,
            names.OP_KILL: self._kill,
            names.OP_DELETE: self._delete,
            names.OP_STATE: self._state,
            names.OP_LIST: self._list,
            names.OP_ATTACH: self._attach,
            names.OP_CLOSE_INPUT: self._close_input,
            names.OP_EXEC: self._exec,
            names.OP_EXEC_SIGNAL: self._exec_signal,
            names.OP_EXEC_LEAVE: self._exec_leave,
            names.OP_PROCESSES: self._processes,
            names.OP_STATS: self._stats,
            names.OP_UPDATE: self._update,
            names.OP_SET_GROUPS: self._set_groups,
            names.OP_HELPER_CGROUPS: self._helper_cgroups,
            names.OP_PAUSE: self._pause,
            names.OP_RESUME: self._pause,
            names.OP_SUBSCRIBE: self._subscribe,
            names.OP_VERSION: self._version,
            names.OP_SHUTDOWN: self._shutdown,
        }

    def _respond(
        self, connection: SupervisorPeer, seq: int, result: dict[str, object], error: Exception | None = None
    ) -> None:
        if error is None:
            connection.send({"seq": seq, "ok": result})
        else:
            assert self.server is not None
            self.server.fail(connection, seq, error)

    def _launch(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], raw: bytes, fds: list[int]
    ) -> None:
        def done(container: Container, error: Exception | None) -> None:
            self._respond(connection, seq, container.to_wire(), error)

        if fds and len(fds) != 3:
            for fd in fds:
                os.close(fd)
            raise InvalidConfig("descriptors", "must be stdin, stdout and stderr, or none")
        self.supervisor.launch(message.get("plan"), raw, fds, done, start=message["op"] == names.OP_RUN)  # type: ignore[arg-type]

    def _start(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        container = self.supervisor.get(message.get("id"))
        self.supervisor.start(container, lambda error: self._respond(connection, seq, container.to_wire(), error))

    def _kill(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        number = message.get("signal", 15)
        if not isinstance(number, int):
            raise InvalidConfig("signal", "must be a number")
        self.supervisor.kill(self.supervisor.get(message.get("id")), number, all_processes=bool(message.get("all")))
        self._respond(connection, seq, {})

    def _delete(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        container = self.supervisor.get(message.get("id"))
        self.supervisor.delete(container, lambda: self._respond(connection, seq, {}), force=bool(message.get("force")))

    def _state(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        self._respond(connection, seq, self.supervisor.get(message.get("id")).to_wire())

    def _list(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        containers = [container.to_wire() for container in self.supervisor.containers.values()]
        if message.get("brief"):  # annotations are user data and may not all fit in one packet
            containers = [{**container, "annotations": {}} for container in containers]
        self._respond(connection, seq, {"containers": containers})

    def _attach(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, fds: list[int]
    ) -> None:
        try:
            container, lossless = self.supervisor.get(message.get("id")), bool(message.get("lossless"))
            self._respond(connection, seq, attach(self.supervisor, container, fds, lossless=lossless))
        finally:
            close_all(fds)

    def _close_input(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        close_input(self.supervisor, self.supervisor.get(message.get("id")))
        self._respond(connection, seq, {})

    def _exec(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, fds: list[int]
    ) -> None:
        def done(result: dict[str, object]) -> None:
            connection.on_close.pop(seq, None)
            self._running.pop((connection, seq), None)
            self._respond(connection, seq, result)

        def started() -> None:
            connection.send({"event": names.EVENT_EXEC_STARTED, "seq": seq})

        try:
            container = self.supervisor.get(message.get("id"))
            if not fds and not message.get("terminal"):
                self.execs.collect(container, message, done)
                return
            command = self.execs.run(container, message, fds, done, started)
        finally:
            close_all(fds)
        self._running[connection, seq] = command
        connection.on_close[seq] = command.hang_up

    def _command(self, connection: SupervisorPeer, exec_seq: object) -> StreamingCommand:
        command = self._running.get((connection, exec_seq)) if isinstance(exec_seq, int) else None
        if command is None:
            raise ContainerNotFound(
                f"no command with request number {exec_seq!r} is running on this connection; it may have exited"
            )
        return command

    def _exec_leave(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, fds: list[int]
    ) -> None:
        """Detaches the command whose request number is `exec`. The client sends its ends of the streams."""
        try:
            exec_seq = message.get("exec")
            command = self._command(connection, exec_seq)
            assert isinstance(exec_seq, int)
            command.detach([os.dup(fd) for fd in fds])
            connection.on_close.pop(exec_seq, None)
        finally:
            close_all(fds)
        self._respond(connection, seq, {})

    def _exec_signal(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        """Signals the command on this connection whose request number is `exec`."""
        number = message.get("signal")
        if not isinstance(number, int) or not 1 <= number < 65:
            raise InvalidConfig("signal", "must be a number between 1 and 64")
        self._command(connection, message.get("exec")).signal(number)
        self._respond(connection, seq, {})

    def _processes(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        container = self.supervisor.get(message.get("id"))
        alive = container.status != names.STATUS_EXITED
        pids = self.supervisor.cgroups.processes(container.cgroup) if alive else []
        self._respond(connection, seq, {"pids": sorted(pids)})

    def _stats(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        ids = message.get("ids")
        if ids is not None and not isinstance(ids, list):
            raise InvalidConfig("ids", "must be a list of ids, or null for all")
        containers = self.supervisor.alive() if ids is None else [self.supervisor.get(entry) for entry in ids]
        running = (names.STATUS_RUNNING, names.STATUS_PAUSED)
        usage = [container_usage(self.supervisor.cgroups, entry) for entry in containers if entry.status in running]
        self._respond(connection, seq, {"stats": usage})

    def _update(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        limits = message.get("limits")
        if not isinstance(limits, dict):
            raise InvalidConfig("limits", "must be an object")
        for key, value in limits.items():
            kind = _LIMIT_NAMES.get(key)
            if kind is None:
                raise InvalidConfig(f"limits.{key}", f"must be one of {', '.join(sorted(_LIMIT_NAMES))}")
            if not isinstance(value, kind):
                raise InvalidConfig(f"limits.{key}", f"must be of type {kind.__name__}, not {type(value).__name__}")
        checked: LimitsPlan = limits  # type: ignore[assignment]
        self._respond(
            connection, seq, {"warnings": self.supervisor.update(self.supervisor.get(message.get("id")), checked)}
        )

    def _set_groups(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        limits = message.get("memory_bytes")
        if not isinstance(limits, dict) or not all(isinstance(limit, int) for limit in limits.values()):
            raise InvalidConfig("memory_bytes", "must be an object with a number for each group")
        self.supervisor.pool.groups.set_limits({check_group(group): limit for group, limit in limits.items()})
        self._respond(connection, seq, {})

    def _helper_cgroups(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        """Returns the directories in which a process's memory is charged to the container `id` or to a `group`."""
        cgroups, groups = self.supervisor.cgroups, self.supervisor.pool.groups
        container = self.supervisor.get(message["id"]) if "id" in message else None
        if container is None:
            paths = groups.helper_paths(check_group(message.get("group")))
        elif not container.cgroup:
            raise WrongState(f"container {container.id} has not started yet; try again")
        elif container.status == names.STATUS_PAUSED and cgroups.version == 2:
            paths = groups.helper_paths(os.path.dirname(container.cgroup))  # it would freeze in the container's cgroup
        else:
            paths = cgroups.memory_paths(container.cgroup)
        self._respond(connection, seq, {"paths": paths})

    def _pause(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        paused = message["op"] == names.OP_PAUSE
        self.supervisor.set_paused(self.supervisor.get(message.get("id")), paused=paused)
        self._respond(connection, seq, {})

    def _subscribe(
        self, connection: SupervisorPeer, seq: int, _message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        connection.subscribed = True
        self._respond(connection, seq, {})

    def _version(
        self, connection: SupervisorPeer, seq: int, _message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        supervisor = self.supervisor
        self._respond(
            connection,
            seq,
            {
                "protocol": PROTOCOL_VERSION,
                "code": self._code,
                "pid": os.getpid(),
                "keeper_pid": os.getppid(),
                "keeper_protocol": int(os.environ[fdstore.PROTOCOL_VARIABLE]),
                "cgroup_version": supervisor.cgroups.version,
                "containers": len(supervisor.containers),
                "pool_hits": supervisor.pool.hits,
                "pool_misses": supervisor.pool.misses,
                "execs_running": self.execs.running,
                "failures": supervisor.loop.failures,
            },
        )

    def _shutdown(
        self, connection: SupervisorPeer, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        supervisor = self.supervisor
        alive = supervisor.alive()
        if alive and not message.get("force"):
            raise SupervisorRefused(
                f"{len(alive)} containers are still running; delete them first, or shut down with force"
            )
        supervisor.closing = True
        remaining = {container.id for container in alive}

        def on_deleted(container_id: str) -> None:
            remaining.discard(container_id)
            if not remaining:
                supervisor.pool.empty()
                self._finish_shutdown(connection, seq, 0)

        if not remaining:
            on_deleted("")
        for container in alive:
            try:
                supervisor.delete(container, lambda gone=container.id: on_deleted(gone), force=True)  # type: ignore[misc]
            except (RuntimeFailure, KernelError):
                on_deleted(container.id)

    def _finish_shutdown(self, connection: SupervisorPeer, seq: int, attempt: int) -> None:
        left = [name for name in self.supervisor.cgroups.names() if not self.supervisor.cgroups.remove(name)]
        if left and attempt < 200:
            self.supervisor.loop.after(0.01, lambda: self._finish_shutdown(connection, seq, attempt + 1))
            return
        self.supervisor.cgroups.remove_parent()
        self._respond(connection, seq, {"left": left})
        fdstore.send(self.supervisor.store.channel, {"op": "shutdown"})
