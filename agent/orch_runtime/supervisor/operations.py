"""The supervisor's request handlers."""

from __future__ import annotations

import os

from orch_kernel import KernelError, fdstore
from orch_runtime import names
from orch_runtime.code_version import code_version
from orch_runtime.errors import ContainerNotFound, InvalidConfig, RuntimeFailure, SupervisorRefused
from orch_runtime.supervisor.files import close_all
from orch_runtime.supervisor.listeners import attach
from orch_runtime.supervisor.usage import container_usage

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_runtime.plan import LimitsPlan
    from orch_runtime.supervisor.commands import KeptCommand
    from orch_runtime.supervisor.container import Container
    from orch_runtime.supervisor.engine import Supervisor
    from orch_runtime.supervisor.execs import Execs
    from orch_runtime.supervisor.server import ClientConnection, Handler, SupervisorServer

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

    def __init__(self, engine: Supervisor, execs: Execs) -> None:
        self.engine = engine
        self.execs = execs
        self.server: SupervisorServer | None = None
        self._code = code_version()
        self._running: dict[tuple[ClientConnection, int], KeptCommand] = {}
        self.handlers: dict[str, Handler] = {
            names.OP_CREATE: self._launch,
            names.OP_RUN: self._launch,
            names.OP_START: self._start,
            names.OP_KILL: self._kill,
            names.OP_DELETE: self._delete,
            names.OP_STATE: self._state,
            names.OP_LIST: self._list,
            names.OP_ATTACH: self._attach,
            names.OP_EXEC: self._exec,
            names.OP_EXEC_SIGNAL: self._exec_signal,
            names.OP_EXEC_LEAVE: self._exec_leave,
            names.OP_PROCESSES: self._processes,
            names.OP_STATS: self._stats,
            names.OP_UPDATE: self._update,
            names.OP_PAUSE: self._pause,
            names.OP_RESUME: self._pause,
            names.OP_SUBSCRIBE: self._subscribe,
            names.OP_VERSION: self._version,
            names.OP_SHUTDOWN: self._shutdown,
        }

    def _answer(
        self, connection: ClientConnection, seq: int, result: dict[str, object], error: Exception | None = None
    ) -> None:
        if error is None:
            connection.send({"seq": seq, "ok": result})
        else:
            assert self.server is not None
            self.server.fail(connection, seq, error)

    def _launch(
        self, connection: ClientConnection, seq: int, message: dict[str, object], raw: bytes, fds: list[int]
    ) -> None:
        def done(container: Container, error: Exception | None) -> None:
            self._answer(connection, seq, container.public(), error)

        if fds and len(fds) != 3:
            for fd in fds:
                os.close(fd)
            raise InvalidConfig("descriptors", "must be stdin, stdout and stderr, or none")
        self.engine.launch(message.get("plan"), raw, fds, done, start=message["op"] == names.OP_RUN)  # type: ignore[arg-type]

    def _start(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        container = self.engine.get(message.get("id"))
        self.engine.start(container, lambda error: self._answer(connection, seq, container.public(), error))

    def _kill(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        number = message.get("signal", 15)
        if not isinstance(number, int):
            raise InvalidConfig("signal", "must be a number")
        self.engine.kill(self.engine.get(message.get("id")), number, everyone=bool(message.get("all")))
        self._answer(connection, seq, {})

    def _delete(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        container = self.engine.get(message.get("id"))
        self.engine.delete(container, lambda: self._answer(connection, seq, {}), force=bool(message.get("force")))

    def _state(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        self._answer(connection, seq, self.engine.get(message.get("id")).public())

    def _list(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        containers = [container.public() for container in self.engine.containers.values()]
        if message.get("brief"):  # annotations are user data, and may add up to more than a packet
            containers = [{**container, "annotations": {}} for container in containers]
        self._answer(connection, seq, {"containers": containers})

    def _attach(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, fds: list[int]
    ) -> None:
        try:
            self._answer(connection, seq, attach(self.engine, self.engine.get(message.get("id")), fds))
        finally:
            close_all(fds)

    def _exec(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, fds: list[int]
    ) -> None:
        def done(result: dict[str, object]) -> None:
            connection.on_close.pop(seq, None)
            self._running.pop((connection, seq), None)
            self._answer(connection, seq, result)

        def started() -> None:
            connection.send({"event": names.EVENT_EXEC_STARTED, "seq": seq})

        try:
            container = self.engine.get(message.get("id"))
            if not fds and not message.get("terminal"):
                self.execs.collect(container, message, done)
                return
            command = self.execs.run(container, message, fds, done, started)
        finally:
            close_all(fds)
        self._running[connection, seq] = command
        connection.on_close[seq] = command.hang_up

    def _command(self, connection: ClientConnection, of: object) -> KeptCommand:
        command = self._running.get((connection, of)) if isinstance(of, int) else None
        if command is None:
            raise ContainerNotFound(
                f"no command with request number {of!r} is running on this connection; it may have exited"
            )
        return command

    def _exec_leave(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, fds: list[int]
    ) -> None:
        """Detaches the command whose request number is `exec`. The client sends its ends of the streams."""
        try:
            of = message.get("exec")
            command = self._command(connection, of)
            assert isinstance(of, int)
            command.leave([os.dup(fd) for fd in fds])
            connection.on_close.pop(of, None)
        finally:
            close_all(fds)
        self._answer(connection, seq, {})

    def _exec_signal(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        """Signals the command on this connection whose request number is `exec`."""
        number = message.get("signal")
        if not isinstance(number, int) or not 1 <= number < 65:
            raise InvalidConfig("signal", "must be a number between 1 and 64")
        self._command(connection, message.get("exec")).signal(number)
        self._answer(connection, seq, {})

    def _processes(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        container = self.engine.get(message.get("id"))
        alive = container.status != names.STATUS_EXITED
        pids = self.engine.cgroups.processes(container.cgroup) if alive else []
        self._answer(connection, seq, {"pids": sorted(pids)})

    def _stats(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        ids = message.get("ids")
        if ids is not None and not isinstance(ids, list):
            raise InvalidConfig("ids", "must be a list of ids, or null for all")
        containers = self.engine.alive() if ids is None else [self.engine.get(entry) for entry in ids]
        running = (names.STATUS_RUNNING, names.STATUS_PAUSED)
        usage = [container_usage(self.engine.cgroups, entry) for entry in containers if entry.status in running]
        self._answer(connection, seq, {"stats": usage})

    def _update(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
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
        self._answer(connection, seq, {"warnings": self.engine.update(self.engine.get(message.get("id")), checked)})

    def _pause(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        paused = message["op"] == names.OP_PAUSE
        self.engine.set_paused(self.engine.get(message.get("id")), paused=paused)
        self._answer(connection, seq, {})

    def _subscribe(
        self, connection: ClientConnection, seq: int, _message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        connection.subscribed = True
        self._answer(connection, seq, {})

    def _version(
        self, connection: ClientConnection, seq: int, _message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        engine = self.engine
        self._answer(
            connection,
            seq,
            {
                "protocol": PROTOCOL_VERSION,
                "code": self._code,
                "pid": os.getpid(),
                "keeper_pid": os.getppid(),
                "keeper_protocol": int(os.environ.get(fdstore.PROTOCOL_VARIABLE, "1")),
                "cgroup_version": engine.cgroups.version,
                "containers": len(engine.containers),
                "pool_hits": engine.pool.hits,
                "pool_misses": engine.pool.misses,
                "execs_running": self.execs.running,
                "failures": engine.loop.failures,
            },
        )

    def _shutdown(
        self, connection: ClientConnection, seq: int, message: dict[str, object], _raw: bytes, _fds: list[int]
    ) -> None:
        engine = self.engine
        alive = engine.alive()
        if alive and not message.get("force"):
            raise SupervisorRefused(
                f"{len(alive)} containers are still running; delete them first, or shut down with force"
            )
        engine.closing = True
        remaining = {container.id for container in alive}

        def one_gone(container_id: str) -> None:
            remaining.discard(container_id)
            if not remaining:
                engine.pool.empty()
                self._finish_shutdown(connection, seq, 0)

        if not remaining:
            one_gone("")
        for container in alive:
            try:
                engine.delete(container, lambda gone=container.id: one_gone(gone), force=True)  # type: ignore[misc]
            except (RuntimeFailure, KernelError):
                one_gone(container.id)

    def _finish_shutdown(self, connection: ClientConnection, seq: int, attempt: int) -> None:
        left = [name for name in self.engine.cgroups.names() if not self.engine.cgroups.remove(name)]
        if left and attempt < 200:
            self.engine.loop.after(0.01, lambda: self._finish_shutdown(connection, seq, attempt + 1))
            return
        self.engine.cgroups.remove_parent()
        self._answer(connection, seq, {"left": left})
        fdstore.send(self.engine.store.channel, {"op": "shutdown"})
