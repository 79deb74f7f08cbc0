"""A blocking client of the supervisor, for builds, upgrades and ``orch-runtime``."""

from __future__ import annotations

import array
import socket
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Self

from orch_kernel.buffers import enlarge_buffers
from orch_runtime import names, protocol
from orch_runtime.errors import RuntimeUnavailable
from orch_runtime.plan import LimitsPlan, Plan
from orch_runtime.protocol import ContainerState, ContainerStats, ExecResult, ExitEvent, OomEvent


class RuntimeClient:
    """A connection to the supervisor. It is not thread-safe.

    Methods raise RuntimeFailure or KernelError. A lost connection is reported as RuntimeUnavailable.
    """

    def __init__(self, path: str, *, connect_timeout_s: float = 5.0, timeout_s: float = 60.0) -> None:
        self._path = path
        self._timeout_s = timeout_s
        self._seq = 0
        self._events: list[ExitEvent | OomEvent] = []
        self._responses: dict[int, dict[str, Any]] = {}
        self._buffer = bytearray(names.MAX_MESSAGE_BYTES)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.settimeout(connect_timeout_s)
        try:
            self._socket.connect(path)
        except OSError as error:
            self._socket.close()
            raise RuntimeUnavailable(
                f"cannot connect to the runtime at {path}: {error.strerror or error}; start it with "
                "`orch-runtime keeper`"
            ) from error
        enlarge_buffers(self._socket, names.MAX_MESSAGE_BYTES * 2)

    def close(self) -> None:
        """Closes the connection."""
        self._socket.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def send(self, op: str, *, descriptors: Sequence[int] = (), **arguments: object) -> int:
        """Sends a request without waiting and returns its sequence number for `wait`."""
        self._seq += 1
        data = protocol.encode({"seq": self._seq, "op": op, **arguments})
        ancillary = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", descriptors))] if descriptors else []
        self._socket.settimeout(self._timeout_s)
        try:
            self._socket.sendmsg([data], ancillary)
        except OSError as error:
            raise RuntimeUnavailable(f"lost the connection to the runtime at {self._path}: {error}") from error
        return self._seq

    def _receive(self, deadline: float) -> dict[str, Any]:
        self._socket.settimeout(max(deadline - time.monotonic(), 0.001))
        try:
            size = self._socket.recv_into(self._buffer)
        except TimeoutError as error:
            raise RuntimeUnavailable(f"timed out waiting for the runtime at {self._path}") from error
        except OSError as error:
            raise RuntimeUnavailable(f"lost the connection to the runtime at {self._path}: {error}") from error
        if size == 0:
            raise RuntimeUnavailable(f"the runtime at {self._path} closed the connection")
        return protocol.decode(bytes(memoryview(self._buffer)[:size]))

    def wait(self, seq: int, timeout_s: float | None = None) -> dict[str, Any]:
        """Returns the response to request `seq`, buffering other responses and events."""
        deadline = time.monotonic() + (self._timeout_s if timeout_s is None else timeout_s)
        while seq not in self._responses:
            message = self._receive(deadline)
            if "event" in message:
                event = protocol.parse_event(message)
                if event is not None:
                    self._events.append(event)
            elif isinstance(message.get("seq"), int):
                self._responses[message["seq"]] = message
        return protocol.parse_response(self._responses.pop(seq))

    def call(self, op: str, *, timeout_s: float | None = None, **arguments: object) -> dict[str, Any]:
        """Sends a request and waits for the response."""
        return self.wait(self.send(op, descriptors=(), **arguments), timeout_s)

    def create(self, plan: Plan, descriptors: Sequence[int] = ()) -> ContainerState:
        """Creates a container without starting its program."""
        return protocol.parse_state(self.wait(self.send(names.OP_CREATE, plan=plan, descriptors=descriptors)))

    def start(self, container_id: str) -> ContainerState:
        """Starts a created container."""
        return protocol.parse_state(self.call(names.OP_START, id=container_id))

    def run(self, plan: Plan, descriptors: Sequence[int] = ()) -> ContainerState:
        """Creates and starts a container. `descriptors` (stdin, stdout, stderr) replace the plan's log."""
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
        """Runs a command in a container.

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

    def update(self, container_id: str, limits: LimitsPlan) -> Sequence[str]:
        """Changes the limits of a running container and returns any warnings."""
        response = self.call(names.OP_UPDATE, id=container_id, limits=limits)
        return [str(entry) for entry in response.get("warnings", ())]

    def pause(self, container_id: str) -> None:
        """Freezes all processes of a container."""
        self.call(names.OP_PAUSE, id=container_id)

    def resume(self, container_id: str) -> None:
        """Resumes a paused container."""
        self.call(names.OP_RESUME, id=container_id)

    def subscribe(self) -> None:
        """Subscribes to events, which `events` then yields."""
        self.call(names.OP_SUBSCRIBE)

    def events(self, timeout_s: float) -> Iterator[ExitEvent | OomEvent]:
        """Yields events as they arrive, for `timeout_s` seconds."""
        deadline = time.monotonic() + timeout_s
        while True:
            while self._events:
                yield self._events.pop(0)
            if time.monotonic() >= deadline:
                return
            try:
                message = self._receive(deadline)
            except RuntimeUnavailable:
                if time.monotonic() >= deadline:
                    return
                raise
            event = protocol.parse_event(message)
            if event is not None:
                self._events.append(event)

    def version(self) -> Mapping[str, Any]:
        """Returns the supervisor's version, PID, cgroup version and counters."""
        return self.call(names.OP_VERSION)

    def shutdown(self, *, force: bool = False) -> None:
        """Stops the keeper and its managed processes.

        This fails while containers are running, unless `force` is set, which kills them.
        """
        self.call(names.OP_SHUTDOWN, force=force)
