"""The supervisor's record of a container, and its state files.

ROOT/containers/ID/state.json contains the original request. It is written once, atomically, and that write commits the
container. Later changes go to status.json. Both files start with the status, because the container's child process
reads it from there if the supervisor dies (`child.container.committed_as_running`).
"""

from __future__ import annotations

import errno
import json
import os
import shutil

from orch_kernel import KernelError
from orch_runtime import names
from orch_runtime.child.container import START_ERROR_FILE
from orch_runtime.log import WARNING, log
from orch_runtime.supervisor.failures import RETRY_S, log_failure
from orch_runtime.supervisor.files import replace_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_kernel.loop import Loop
    from orch_runtime.plan import Plan
    from orch_runtime.supervisor.children import Child
    from orch_runtime.supervisor.log_writer import LogPump

#: The version of the state files' format. Increment it for any change that an older supervisor would misread. Unknown
#: keys are ignored.
STATE_VERSION = 1
_PERSISTENT = (
    "status",
    "pid",
    "start_time",
    "cgroup",
    "created_at_unix_ms",
    "started_at_unix_ms",
    "finished_at_unix_ms",
    "exit_code",
    "exit_signal",
    "exit_known",
    "oom_killed",
    "checksum",
    "pipes",
    "input_pipe",
    "warnings",
)


class Container:
    """The supervisor's in-memory record of one container: its status, process, cgroup, streams and exit code."""

    __slots__ = (
        "annotations",
        "cgroup",
        "checksum",
        "child",
        "created_at_unix_ms",
        "directory",
        "exit_code",
        "exit_known",
        "exit_signal",
        "finished_at_unix_ms",
        "freezes",
        "has_stdin",
        "has_terminal",
        "id",
        "input_fd",
        "input_pipe",
        "is_orphan",
        "log",
        "log_options",
        "on_exit",
        "on_settled",
        "oom_fd",
        "oom_killed",
        "pid",
        "pidfd",
        "pipes",
        "shares_pids",
        "sidecar_target",
        "start_time",
        "started_at_unix_ms",
        "status",
        "warnings",
    )

    def __init__(self, container_id: str, directory: str) -> None:
        self.id = container_id
        self.directory = directory
        self.status = names.STATUS_CREATING
        self.pid = 0
        self.start_time = 0
        self.cgroup = ""
        self.created_at_unix_ms = 0
        self.started_at_unix_ms = 0
        self.finished_at_unix_ms = 0
        self.exit_code = 0
        self.exit_signal = 0
        self.exit_known = True
        self.oom_killed = False
        self.checksum = 0
        # The inodes of the output pipes and the input pipe, which let a new supervisor reopen the pipes if the keeper
        # has also died.
        self.pipes: list[int] = []
        self.input_pipe = 0
        self.warnings: list[str] = []
        self.annotations: dict[str, str] = {}
        self.log_options: dict[str, object] | None = None
        self.child: Child | None = None
        self.pidfd = -1
        self.oom_fd = -1
        # Whether the keeper that was the container's parent has died.
        self.is_orphan = False
        # The number of active freezes (see `freezes.Freeze`) that include this container.
        self.freezes = 0
        self.has_stdin = False
        self.has_terminal = False
        self.shares_pids = False
        self.sidecar_target = ""
        # The write end of the container's stdin pipe, or the master of its terminal, or -1.
        self.input_fd = -1
        self.log: LogPump | None = None
        # Callbacks for when a create or start completes. They receive the error, or None on success.
        self.on_settled: list[Callable[[Exception | None], None]] = []
        self.on_exit: list[Callable[[], None]] = []

    def apply_plan(self, plan: Plan) -> None:
        """Copies the settings that the supervisor needs after the start, such as the log options, from the plan."""
        self.annotations = plan["annotations"]
        self.log_options = plan["log"]  # type: ignore[assignment]  # a TypedDict is a dict
        self.has_stdin = plan["stdin"]
        self.has_terminal = plan["terminal"] is not None
        self.shares_pids = "pid" in plan["shared"]
        self.sidecar_target = plan.get("partner", "")

    def to_wire(self) -> dict[str, object]:
        """Returns the container's state for a response to a client, as the fields of `protocol.ContainerState`."""
        # An exited container is reported as running until its last output is logged, because a client that sees the
        # exit expects the log to be complete.
        is_logging = self.log is not None and self.log.is_awaited
        journal_warnings = self.log.journal.warnings if self.log and self.log.journal else []
        return {
            "id": self.id,
            "status": names.STATUS_RUNNING if is_logging else self.status,
            "pid": self.pid,
            "created_at_unix_ms": self.created_at_unix_ms,
            "started_at_unix_ms": self.started_at_unix_ms,
            "finished_at_unix_ms": self.finished_at_unix_ms,
            "exit_code": self.exit_code,
            "exit_signal": self.exit_signal,
            "exit_known": self.exit_known,
            "oom_killed": self.oom_killed,
            "annotations": self.annotations,
            "warnings": self.warnings + journal_warnings,
            "logs_dropped": self.log.dropped if self.log is not None else 0,
        }

    def _persistent(self) -> bytes:
        state = {key: getattr(self, key) for key in _PERSISTENT}
        return json.dumps({**state, "version": STATE_VERSION}, separators=(",", ":")).encode()

    def commit(self, request: bytes) -> None:
        """Writes the container's state.json, with the raw request that created it.

        From this point on, the container exists even if the supervisor restarts.
        """
        # The request is already JSON, so it is spliced in without encoding it again.
        unclosed = self._persistent().removesuffix(b"}")
        replace_file(f"{self.directory}/state.json", unclosed + b',"request":' + request + b"}")

    def save(self) -> None:
        """Saves the container's current state to its status.json, atomically. Raises KernelError if the write fails."""
        replace_file(f"{self.directory}/status.json", self._persistent())

    def start_error(self) -> list[str]:
        """Returns the error message of a start that failed while the supervisor was down, as a list.

        The container's child process has then written the message to disk. The list is empty if there is no message.
        """
        try:
            fd = os.open(f"{self.directory}/{START_ERROR_FILE}", os.O_RDONLY | os.O_CLOEXEC)
        except FileNotFoundError:
            return []
        try:
            return [str(json.loads(os.read(fd, 8192))["message"])]
        finally:
            os.close(fd)

    def remove_files(self) -> None:
        """Removes the container's state directory."""
        shutil.rmtree(self.directory, ignore_errors=True)


class StateWriter:
    """Writes containers' status.json files, and retries after failures such as a full disk."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        # The containers whose status has yet to be written, by ID. While there are any, the exit journal must be kept
        # for the next supervisor.
        self.waiting: dict[str, Container] = {}

    def save(self, container: Container) -> None:
        """Writes a container's status.json, retrying in the background until it works or the container is deleted."""
        try:
            container.save()
        except KernelError as error:
            if error.number == errno.ENOENT:  # the container has been deleted
                return
            if not self.waiting:
                log_failure("container.state_write_failed", error, retry=True)
                self._loop.after(RETRY_S, self._save_again)
            self.waiting[container.id] = container

    def _save_again(self) -> None:
        waiting, self.waiting = self.waiting, {}
        for container in waiting.values():
            self.save(container)


def read_request(directory: str) -> dict[str, object]:
    """Reads the request that created a container, which includes its plan, from state.json in `directory`."""
    with open(f"{directory}/state.json", "rb") as file:
        request = json.load(file)["request"]
    assert isinstance(request, dict)
    return request


def load_container(container_id: str, directory: str) -> Container | None:
    """Loads a container from its state files. Returns None if it was never committed or the files are damaged."""
    try:
        return _read_container(container_id, directory)
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        log_failure("container.state_damaged", error, container=container_id, effect="the container is removed")
        return None


def _read_container(container_id: str, directory: str) -> Container:
    with open(f"{directory}/state.json", "rb") as file:
        state = json.load(file)
    plan = state.pop("request")["plan"]
    try:
        with open(f"{directory}/status.json", "rb") as file:
            state.update(json.load(file))
    except FileNotFoundError:
        pass
    if state["version"] > STATE_VERSION:
        log(
            WARNING,
            "container.state_too_new",
            container=container_id,
            version=state["version"],
            supported=STATE_VERSION,
            effect="unknown fields are ignored",
        )
    container = Container(container_id, directory)
    for key in _PERSISTENT:
        setattr(container, key, state[key])
    container.apply_plan(plan)
    return container
