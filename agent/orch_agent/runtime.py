"""A typed client for the container runtime's supervisor."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from orch_agent.errors import LinkRefused
from orch_agent.packet_client import PacketLink
from orch_runtime import names, protocol
from orch_runtime.config import ContainerConfig, compile_config
from orch_runtime.errors import ContainerNotFound
from orch_runtime.plan import LimitsPlan, LogOptions, OverlayRootfs

EXEC_SPARE_S = 10.0
STATS_WAIT_S = 5.0


@dataclass(frozen=True, slots=True)
class ContainerExit:
    """A container's exit status. The code is None if it is unknown."""

    code: int | None
    oom_killed: bool
    finished_at_unix_ms: int


@dataclass(frozen=True, slots=True)
class ContainerView:
    """A container's state as reported by the runtime."""

    id: str
    pid: int
    started_at_unix_ms: int
    #: None while the container is running.
    exit: ContainerExit | None
    #: Whether the container is still starting. If that fails, the runtime drops it and notifies only the requester.
    is_starting: bool = False
    #: Whether the container is frozen.
    paused: bool = False
    #: Requested settings that this host cannot apply.
    warnings: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class ContainerRequest:
    """The settings with which the agent asks the runtime to create a container.

    `Runtime.run` compiles them into the plan that the supervisor executes.
    """

    config: ContainerConfig
    rootfs: OverlayRootfs
    netns_path: str | None
    log: LogOptions | None
    user: str | None
    init: bool
    stdin: bool = False
    stdin_closable: bool = False
    groups: tuple[str, ...] = ()
    quota_group: str = ""
    #: For a sidecar, the ID of the container whose network namespace it shares.
    sidecar_target: str = ""


#: Receives a task ID, and the action and attributes of a container event.
type EventSink = Callable[[str, str, Mapping[str, str]], None]


class Runtime:
    """The agent's client for the supervisor, with methods to create, start, signal and delete containers.

    Each method raises LinkLost if the supervisor is unreachable, in which case it is safe to retry, and LinkRefused if
    the supervisor returns an error.
    """

    def __init__(self, link: PacketLink, record_event: EventSink = lambda *_: None) -> None:
        self.link = link
        self._record_event = record_event

    async def run(self, container_id: str, request: ContainerRequest, *, start: bool = True) -> ContainerView:
        """Creates a container and, by default, starts it. Idempotent for a given ID.

        Raises:
            InvalidConfig: the configuration is not valid.
        """
        plan = compile_config(
            request.config,
            rootfs=request.rootfs,
            container_id=container_id,
            log=request.log,
            netns_path=request.netns_path,
            user=request.user,
            init=request.init,
            stdin=request.stdin,
            groups=request.groups,
        )
        plan["stdin_closable"] = request.stdin_closable
        if request.quota_group:
            plan["group"] = request.quota_group
        if request.sidecar_target:
            plan["partner"] = request.sidecar_target
        plan["attachable"] = not start
        operation = names.OP_RUN if start else names.OP_CREATE
        return view_from_state(protocol.parse_state(await self.link.call(operation, {"plan": plan}, retry=True)))

    async def start(self, container_id: str) -> ContainerView:
        """Starts a created container. Does nothing if it is running."""
        state = await self.link.call(names.OP_START, {"id": container_id}, retry=True)
        return view_from_state(protocol.parse_state(state))

    async def kill(self, container_id: str, number: int) -> None:
        """Sends a signal to the container's main process."""
        self._record_event(container_id, "kill", {"signal": str(number)})
        await self.link.call(names.OP_KILL, {"id": container_id, "signal": number}, retry=True)

    async def resume(self, container_id: str) -> None:
        """Resumes a paused container. Does nothing if it is running."""
        await self.link.call(names.OP_RESUME, {"id": container_id}, retry=True)

    async def update(self, container_id: str, limits: LimitsPlan) -> None:
        """Changes the resource limits of a running container atomically."""
        await self.link.call(names.OP_UPDATE, {"id": container_id, "limits": limits}, retry=True)

    async def set_quota_groups(self, memory_bytes: Mapping[str, int]) -> None:
        """Replaces the memory limits of all quota groups, the cgroups that enforce teams' quotas.

        `memory_bytes` has the limit for each group. The call does not wait for the link to become ready, so it can be
        used while the agent resynchronises with the supervisor.
        """
        await self.link.call_now(names.OP_SET_GROUPS, {"memory_bytes": memory_bytes})

    async def delete(self, container_id: str) -> None:
        """Removes a container, killing it first if necessary. Does nothing if it does not exist."""
        try:
            await self.link.call(names.OP_DELETE, {"id": container_id, "force": True}, retry=True)
        except LinkRefused as error:
            if error.kind != ContainerNotFound.kind:
                raise

    async def delete_now(self, container_id: str) -> None:
        """Force-removes a container without waiting for the link to the supervisor to become ready.

        Unlike `delete`, it can be used while the agent resynchronises with the supervisor, and does not retry.
        """
        await self.link.call_now(names.OP_DELETE, {"id": container_id, "force": True})

    async def execute(
        self,
        container_id: str,
        command: Sequence[str],
        *,
        timeout_s: float,
        max_output_bytes: int,
        env: Sequence[str] = (),
        working_dir: str = "",
        user: str = "",
        reap: bool = False,
    ) -> protocol.ExecResult:
        """Runs a command in a container and waits for it to exit. Empty options default to the container's settings.

        With ``reap``, every process that the command starts is killed and reaped when the command exits.
        """
        fields = {
            "id": container_id,
            "args": list(command),
            "env": list(env),
            "cwd": working_dir,
            "user": user,
            "timeout_ms": max(int(timeout_s * 1000), 1),
            "max_output_bytes": max_output_bytes,
            "reap": reap,
        }
        response = await self.link.call(names.OP_EXEC, fields, timeout_s=timeout_s + EXEC_SPARE_S)
        return protocol.parse_exec(response)

    async def containers(self) -> dict[str, ContainerView]:
        """Returns the state of all the supervisor's containers by ID, without waiting for the link to become ready."""
        response = await self.link.call_now(names.OP_LIST, {"brief": True})
        views = (view_from_state(protocol.parse_state(entry)) for entry in response["containers"])
        return {view.id: view for view in views}

    async def subscribe(self) -> None:
        """Asks the supervisor to send container events, such as exits, on the current connection."""
        await self.link.call_now(names.OP_SUBSCRIBE)

    async def stats(self, ids: list[str] | None = None) -> list[protocol.ContainerStats]:
        """Returns resource usage statistics for all running containers, or for the given `ids`, which must exist."""
        response = await self.link.call(names.OP_STATS, {"ids": ids}, timeout_s=STATS_WAIT_S)
        return [protocol.parse_stats(entry) for entry in response["stats"]]


def exit_from_event(event: protocol.ExitEvent) -> ContainerExit:
    """Returns the exit status in an exit event."""
    return ContainerExit(event.code, event.oom_killed, event.finished_at_unix_ms)


def view_from_state(state: protocol.ContainerState) -> ContainerView:
    """Converts the supervisor's container state into the agent's representation."""
    ended = None
    if state.status == names.STATUS_EXITED:
        code = state.exit_code if state.exit_known else None
        ended = ContainerExit(code, state.oom_killed, state.finished_at_unix_ms)
    is_starting = state.status in (names.STATUS_CREATING, names.STATUS_CREATED)
    return ContainerView(
        state.id,
        state.pid,
        state.started_at_unix_ms,
        ended,
        is_starting,
        state.status == names.STATUS_PAUSED,
        tuple(state.warnings),
    )
