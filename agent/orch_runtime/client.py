"""A blocking client of the supervisor, for builds, upgrades and ``orch-runtime``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from orch_kernel.packets.client import PacketClient
from orch_runtime import names, protocol
from orch_runtime.errors import ProtocolFailure, RuntimeUnavailable, from_wire
from orch_runtime.plan import Plan
from orch_runtime.protocol import ContainerState, ContainerStats, ExecResult


class RuntimeClient(PacketClient):
    """A blocking client that starts, inspects and stops containers through the supervisor's Unix socket.

    It is not thread-safe. Methods raise RuntimeFailure or KernelError. A lost connection is reported as
    RuntimeUnavailable.
    """

    process = "the runtime"
    connect_advice = "start it with `orch-runtime keeper`"
    max_message_bytes = names.MAX_MESSAGE_BYTES
    connection_error = RuntimeUnavailable
    packet_error = ProtocolFailure

    def __init__(self, path: str, *, connect_timeout_s: float = 5.0, timeout_s: float = 60.0) -> None:
        super().__init__(path, connect_timeout_s=connect_timeout_s, timeout_s=timeout_s)

    @staticmethod
    def rebuild_error(error: Mapping[str, Any]) -> Exception:
        """Converts the ``error`` field of a response back into the exception that the supervisor raised."""
        return from_wire(str(error.get("kind", "")), str(error.get("message", "")), dict(error))

    def run(self, plan: Plan, descriptors: Sequence[int] = ()) -> ContainerState:
        """Creates and starts a container from its plan, and returns the container's state.

        If `descriptors` (stdin, stdout, stderr) are given, the container uses them instead of the log that the plan
        names.
        """
        return protocol.parse_state(self.wait(self.send(names.OP_RUN, plan=plan, descriptors=descriptors)))

    def kill(self, container_id: str, signal: int = 15, *, all_processes: bool = False) -> None:
        """Sends a signal to the container's init process, or to all of its processes."""
        self.call(names.OP_KILL, id=container_id, signal=int(signal), all=all_processes)

    def delete(self, container_id: str, *, force: bool = False) -> None:
        """Deletes an exited container. With `force`, a running container is killed first."""
        self.call(names.OP_DELETE, id=container_id, force=force)

    def state(self, container_id: str) -> ContainerState:
        """Returns the state of a container."""
        return protocol.parse_state(self.call(names.OP_STATE, id=container_id))

    def list(self) -> Sequence[ContainerState]:
        """Returns all containers, including exited ones that have not been deleted."""
        return [protocol.parse_state(entry) for entry in self.call(names.OP_LIST)["containers"]]

    def exec(
        self,
        container_id: str,
        args: Sequence[str],
        *,
        env: Sequence[str] = (),
        cwd: str = "",
        user: str = "",
        timeout_ms: int = 30_000,
        max_output_bytes: int = 65536,
    ) -> ExecResult:
        """Runs a command in a running container, waits for it, and returns its exit code and output.

        `env` extends the container's environment. `cwd` and `user` default to the container's.
        """
        response = self.call(
            names.OP_EXEC,
            timeout_s=timeout_ms / 1000 + self._timeout_s,
            id=container_id,
            args=list(args),
            env=list(env),
            cwd=cwd,
            user=user,
            timeout_ms=timeout_ms,
            max_output_bytes=max_output_bytes,
        )
        return protocol.parse_exec(response)

    def stats(self, ids: Sequence[str] | None = None) -> Sequence[ContainerStats]:
        """Returns the resource usage of the given containers, or of all running ones."""
        response = self.call(names.OP_STATS, ids=None if ids is None else [*ids])
        return [protocol.parse_stats(entry) for entry in response["stats"]]

    def pause(self, container_id: str) -> None:
        """Freezes all processes of a container."""
        self.call(names.OP_PAUSE, id=container_id)

    def resume(self, container_id: str) -> None:
        """Resumes a paused container."""
        self.call(names.OP_RESUME, id=container_id)

    def version(self) -> Mapping[str, Any]:
        """Returns the supervisor's version, PID, cgroup version and counters."""
        return self.call(names.OP_VERSION)

    def shutdown(self, *, force: bool = False) -> None:
        """Stops the runtime: the keeper (the container shim) and its managed processes, such as the supervisor.

        This fails while containers are running, unless `force` is set, which kills them.
        """
        self.call(names.OP_SHUTDOWN, force=force)
