"""The supervisor's request handlers."""

from __future__ import annotations

import os
import signal

from orch_kernel import KernelError, fdstore
from orch_runtime import names
from orch_runtime.code_version import code_version
from orch_runtime.errors import ContainerNotFound, InvalidConfig, RuntimeFailure, SupervisorRefused, WrongState
from orch_runtime.supervisor.attach import attach, close_input
from orch_runtime.supervisor.freezes import Freeze
from orch_runtime.supervisor.quota_groups import check_group
from orch_runtime.supervisor.signals import send_signal
from orch_runtime.supervisor.usage import container_usage

TYPE_CHECKING = False
if TYPE_CHECKING:
    from orch_kernel.packets.server import Connection, Request
    from orch_runtime.plan import LimitsPlan
    from orch_runtime.supervisor.commands import StreamingCommand
    from orch_runtime.supervisor.container import Container
    from orch_runtime.supervisor.core import Supervisor
    from orch_runtime.supervisor.execs import Execs
    from orch_runtime.supervisor.server import Handler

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
    """The supervisor's request handlers. `handlers` maps the name of each protocol operation to its handler."""

    def __init__(self, supervisor: Supervisor, execs: Execs) -> None:
        self.supervisor = supervisor
        self.execs = execs
        self._code = code_version()
        self._running: dict[tuple[Connection, int], StreamingCommand] = {}
        self._freezes: dict[Connection, Freeze] = {}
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
            names.OP_EXEC_DETACH: self._exec_detach,
            names.OP_PROCESSES: self._processes,
            names.OP_STATS: self._stats,
            names.OP_UPDATE: self._update,
            names.OP_SET_GROUPS: self._set_groups,
            names.OP_HELPER_CGROUPS: self._helper_cgroups,
            names.OP_PAUSE: self._pause,
            names.OP_RESUME: self._pause,
            names.OP_FREEZE: self._freeze,
            names.OP_THAW: self._thaw,
            names.OP_SUBSCRIBE: self._subscribe,
            names.OP_VERSION: self._version,
            names.OP_SHUTDOWN: self._shutdown,
        }

    def _container(self, request: Request) -> Container:
        return self.supervisor.get(request.fields.get("id"))

    def _launch(self, request: Request) -> None:
        def done(container: Container, error: Exception | None) -> None:
            request.respond(container.to_wire(), error)

        if len(request.descriptors) not in (0, 3):
            raise InvalidConfig("descriptors", "must be stdin, stdout and stderr, or none")
        plan = request.fields.get("plan")
        start = request.fields["op"] == names.OP_RUN
        self.supervisor.launch(plan, request.raw, request.descriptors, done, start=start)  # type: ignore[arg-type]

    def _start(self, request: Request) -> None:
        container = self._container(request)
        self.supervisor.start(container, lambda error: request.respond(container.to_wire(), error))

    def _kill(self, request: Request) -> dict[str, object]:
        number = request.fields.get("signal", signal.SIGTERM)
        if not isinstance(number, int):
            raise InvalidConfig("signal", "must be a number")
        send_signal(
            self.supervisor.cgroups, self._container(request), number, all_processes=bool(request.fields.get("all"))
        )
        return {}

    def _delete(self, request: Request) -> None:
        force = bool(request.fields.get("force"))
        self.supervisor.delete(self._container(request), lambda: request.respond({}), force=force)

    def _state(self, request: Request) -> dict[str, object]:
        return self._container(request).to_wire()

    def _list(self, request: Request) -> dict[str, object]:
        containers = [container.to_wire() for container in self.supervisor.containers.values()]
        if request.fields.get("brief"):  # Omit the annotations, which are user data and may not all fit in one packet.
            containers = [{**container, "annotations": {}} for container in containers]
        return {"containers": containers}

    def _attach(self, request: Request) -> dict[str, object]:
        lossless = bool(request.fields.get("lossless"))
        return attach(self.supervisor, self._container(request), request.descriptors, lossless=lossless)

    def _close_input(self, request: Request) -> dict[str, object]:
        close_input(self.supervisor, self._container(request))
        return {}

    def _exec(self, request: Request) -> None:
        peer, seq = request.peer, request.seq

        def done(result: dict[str, object]) -> None:
            peer.on_close.pop(seq, None)
            self._running.pop((peer, seq), None)
            request.respond(result)

        def started() -> None:
            peer.send({"event": names.EVENT_EXEC_STARTED, "seq": seq})

        container = self._container(request)
        if not request.descriptors and not request.fields.get("terminal"):
            self.execs.collect(container, request.fields, done, lambda error: request.respond({}, error))
            return
        command = self.execs.run(container, request.fields, request.descriptors, done, started)
        self._running[peer, seq] = command
        peer.on_close[seq] = command.hang_up

    def _command(self, request: Request) -> StreamingCommand:
        """Returns the running command that an `exec-signal` or `exec-detach` request refers to.

        The request's field `exec` is the sequence number of the request that started the command on the same
        connection. Raises ContainerNotFound if that command is not running.
        """
        seq = request.fields.get("exec")
        command = self._running.get((request.peer, seq)) if isinstance(seq, int) else None
        if command is None:
            raise ContainerNotFound(
                f"no command with request number {seq!r} is running on this connection; it may have exited"
            )
        return command

    def _exec_detach(self, request: Request) -> dict[str, object]:
        """Handles `exec-detach`, which lets an exec'd command keep running after its client disconnects.

        The client sends its ends of the command's streams with the request, and the supervisor takes them over.
        """
        self._command(request).detach([os.dup(fd) for fd in request.descriptors])
        request.peer.on_close.pop(request.fields["exec"], None)
        return {}

    def _exec_signal(self, request: Request) -> dict[str, object]:
        number = request.fields.get("signal")
        if not isinstance(number, int) or not 1 <= number < 65:
            raise InvalidConfig("signal", "must be a number between 1 and 64")
        self._command(request).signal(number)
        return {}

    def _processes(self, request: Request) -> dict[str, object]:
        container = self._container(request)
        has_processes = container.cgroup and container.status != names.STATUS_EXITED
        return {"pids": sorted(self.supervisor.cgroups.processes(container.cgroup)) if has_processes else []}

    def _stats(self, request: Request) -> dict[str, object]:
        ids = request.fields.get("ids")
        if ids is not None and not isinstance(ids, list):
            raise InvalidConfig("ids", "must be a list of ids, or null for all")
        containers = self.supervisor.alive() if ids is None else [self.supervisor.get(entry) for entry in ids]
        running = [entry for entry in containers if entry.status in (names.STATUS_RUNNING, names.STATUS_PAUSED)]
        return {"stats": [container_usage(self.supervisor.cgroups, entry) for entry in running]}

    def _update(self, request: Request) -> dict[str, object]:
        limits = request.fields.get("limits")
        if not isinstance(limits, dict):
            raise InvalidConfig("limits", "must be an object")
        for key, value in limits.items():
            kind = _LIMIT_NAMES.get(key)
            if kind is None:
                raise InvalidConfig(f"limits.{key}", f"must be one of {', '.join(sorted(_LIMIT_NAMES))}")
            if not isinstance(value, kind):
                raise InvalidConfig(f"limits.{key}", f"must be of type {kind.__name__}, not {type(value).__name__}")
        checked: LimitsPlan = limits  # type: ignore[assignment]
        return {"warnings": self.supervisor.update(self._container(request), checked)}

    def _set_groups(self, request: Request) -> dict[str, object]:
        limits = request.fields.get("memory_bytes")
        if not isinstance(limits, dict) or not all(isinstance(limit, int) for limit in limits.values()):
            raise InvalidConfig("memory_bytes", "must be an object with a number for each group")
        self.supervisor.pool.groups.set_limits({check_group(group): limit for group, limit in limits.items()})
        return {}

    def _helper_cgroups(self, request: Request) -> dict[str, object]:
        """Handles `helper-cgroups`, which tells a helper process of the agent which cgroup directories to join.

        Joining them charges the helper's memory to the container in the field `id`, or else to the quota in `group`.
        With the field `owner`, the helper shares the limit `memory_bytes` with the other helpers of that owner.
        """
        cgroups = self.supervisor.cgroups
        groups = self.supervisor.pool.groups
        if "owner" in request.fields:
            owner, memory_bytes = request.fields["owner"], request.fields.get("memory_bytes")
            if not isinstance(owner, str) or "/" in owner or not isinstance(memory_bytes, int):
                raise InvalidConfig("owner", "must be a name without a slash, and needs memory_bytes")
            paths, is_limited = groups.owner_paths(check_group(request.fields.get("group")), owner, memory_bytes)
            return {"paths": paths, "is_limited": is_limited}
        container = self._container(request) if "id" in request.fields else None
        if container is None:
            paths = groups.helper_paths(check_group(request.fields.get("group")))
        elif not container.cgroup:
            raise WrongState(f"container {container.id} has not started yet; try again")
        elif container.status == names.STATUS_PAUSED and cgroups.version == 2:
            # The helper would be frozen in the paused container's cgroup, so it is charged to the container's quota
            # instead.
            paths = groups.helper_paths(os.path.dirname(container.cgroup))
        else:
            paths = cgroups.memory_paths(container.cgroup)
        return {"paths": paths}

    def _pause(self, request: Request) -> dict[str, object]:
        self.supervisor.set_paused(self._container(request), paused=request.fields["op"] == names.OP_PAUSE)
        return {}

    def _freeze(self, request: Request) -> None:
        """Handles `freeze`, which freezes the containers in `ids` for at most `timeout_ms`.

        Exited and unknown containers are skipped. The response is sent once the kernel has frozen all processes. Each
        connection can freeze only once, and closing it ends the freeze.
        """
        ids = request.fields.get("ids")
        timeout_ms = request.fields.get("timeout_ms")
        if not isinstance(ids, list):
            raise InvalidConfig("ids", "must be a list of ids")
        if not isinstance(timeout_ms, int) or not 0 < timeout_ms < 2**63:
            raise InvalidConfig("timeout_ms", "must be a positive number")
        peer = request.peer
        if peer in self._freezes:
            raise SupervisorRefused("this connection has already frozen containers; open another one")
        freeze = Freeze(self.supervisor, [each for each in self.supervisor.alive() if each.id in ids], timeout_ms)
        self._freezes[peer] = freeze
        peer.on_close[request.seq] = lambda: self._freezes.pop(peer).end()
        freeze.confirm(lambda: request.respond({}))

    def _thaw(self, request: Request) -> dict[str, object]:
        """Handles `thaw`, which thaws the containers that this connection has frozen.

        `was_frozen` in the response is False if there was no freeze, or if it had already timed out.
        """
        freeze = self._freezes.get(request.peer)
        if freeze is None or freeze.has_ended:
            return {"was_frozen": False}
        freeze.end()
        return {"was_frozen": True}

    def _subscribe(self, request: Request) -> dict[str, object]:
        request.peer.subscribed = True
        return {}

    def _version(self, _request: Request) -> dict[str, object]:
        supervisor = self.supervisor
        return {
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
        }

    def _shutdown(self, request: Request) -> None:
        supervisor = self.supervisor
        alive = supervisor.alive()
        if alive and not request.fields.get("force"):
            raise SupervisorRefused(
                f"{len(alive)} containers are still running; delete them first, or shut down with force"
            )
        supervisor.closing = True
        remaining = {container.id for container in alive}

        def on_deleted(container_id: str) -> None:
            remaining.discard(container_id)
            if not remaining:
                supervisor.pool.empty()
                self._finish_shutdown(request, 0)

        if not remaining:
            on_deleted("")
        for container in alive:
            try:
                supervisor.delete(container, lambda gone=container.id: on_deleted(gone), force=True)  # type: ignore[misc]
            except RuntimeFailure, KernelError:
                on_deleted(container.id)

    def _finish_shutdown(self, request: Request, attempt: int) -> None:
        # A cgroup stays busy until its killed processes are gone, so this retries for two seconds.
        cgroups = self.supervisor.cgroups
        try:
            self.supervisor.pool.groups.kill_helpers()
        except KernelError:  # A cgroup that stays busy is reported below.
            pass
        left = [name for name in cgroups.names() if not cgroups.remove(name)]
        if left and attempt < 200:
            self.supervisor.loop.after(0.01, lambda: self._finish_shutdown(request, attempt + 1))
            return
        cgroups.remove_parent()
        request.respond({"left": left})
        fdstore.send(self.supervisor.store.channel, {"op": "shutdown"})
