"""A container as the supervisor holds it, and its files.

ROOT/containers/ID/state.json is written once, by rename: the commit, with the request that made the container inside.
ROOT/containers/ID/status.json carries what changes later. Both begin with the status, which a child left alone by a
dead supervisor reads (`child.container.committed_as_running`).
"""

from __future__ import annotations

import errno
import json
import shutil

from orch_kernel import KernelError
from orch_runtime import names
from orch_runtime.log import WARNING, log
from orch_runtime.supervisor.failures import RETRY_S, log_failure
from orch_runtime.supervisor.files import replace_file

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable

    from orch_kernel.loop import Loop
    from orch_runtime.plan import Plan
    from orch_runtime.supervisor.children import Child
    from orch_runtime.supervisor.logs import LogPump

#: Raised with each change that an older supervisor would misread; what this one does not know it leaves out. Files of
#: each version are in tests/runtime/states, and are adopted by every later one. Before 1 there was no number.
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
    """Plain record; the supervisor's modules change it."""

    __slots__ = (
        "annotations",
        "bundle",
        "cgroup",
        "checksum",
        "child",
        "created_at_unix_ms",
        "directory",
        "exit_code",
        "exit_known",
        "exit_signal",
        "finished_at_unix_ms",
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
        # Inodes of the pipes, by which a successor finds them when the keeper has died too.
        self.pipes: list[int] = []
        self.input_pipe = 0
        self.warnings: list[str] = []
        self.bundle = ""
        self.annotations: dict[str, str] = {}
        self.log_options: dict[str, object] | None = None
        self.child: Child | None = None
        self.pidfd = -1
        self.oom_fd = -1
        # Whether the keeper that was its parent is dead.
        self.is_orphan = False
        self.has_stdin = False
        self.has_terminal = False
        self.shares_pids = False
        # What is written here the program reads: its input's other end, or its terminal's.
        self.input_fd = -1
        self.log: LogPump | None = None
        # Called with the failure, or None, when creating or starting has ended one way or the other.
        self.on_settled: list[Callable[[Exception | None], None]] = []
        self.on_exit: list[Callable[[], None]] = []

    def take_plan(self, plan: Plan) -> None:
        """Note what is asked for again later."""
        self.bundle = plan["bundle"]
        self.annotations = plan["annotations"]
        self.log_options = plan["log"]  # type: ignore[assignment]  # a TypedDict is a dict
        self.has_stdin = plan.get("stdin", False)
        self.has_terminal = plan.get("terminal") is not None
        self.shares_pids = "pid" in plan.get("shared", ())

    def public(self) -> dict[str, object]:
        """Return what protocol.ContainerState carries."""
        return {
            "id": self.id,
            "status": self.status,
            "pid": self.pid,
            "created_at_unix_ms": self.created_at_unix_ms,
            "started_at_unix_ms": self.started_at_unix_ms,
            "finished_at_unix_ms": self.finished_at_unix_ms,
            "exit_code": self.exit_code,
            "exit_signal": self.exit_signal,
            "exit_known": self.exit_known,
            "oom_killed": self.oom_killed,
            "bundle": self.bundle,
            "annotations": self.annotations,
            "warnings": self.warnings,
            "logs_dropped": self.log.dropped if self.log is not None else 0,
        }

    def _persistent(self) -> bytes:
        state = {key: getattr(self, key) for key in _PERSISTENT}
        return json.dumps({**state, "version": STATE_VERSION}, separators=(",", ":")).encode()

    def commit(self, request: bytes) -> None:
        """Write state.json with the raw request inside; from its rename on the container exists."""
        replace_file(f"{self.directory}/state.json", self._persistent()[:-1] + b',"request":' + request + b"}")

    def save(self) -> None:
        """Write status.json."""
        replace_file(f"{self.directory}/status.json", self._persistent())

    def forget_files(self) -> None:
        """Remove the folder with all that is in it."""
        shutil.rmtree(self.directory, ignore_errors=True)


class StateWriter:
    """Writes what has changed about containers, now or when there is room."""

    def __init__(self, loop: Loop) -> None:
        self._loop = loop
        # Until they are written the exit journal must be kept: a successor would read the ends there.
        self.waiting: dict[str, Container] = {}

    def save(self, container: Container) -> None:
        """Write status.json; what cannot be written is tried again until the container is deleted."""
        try:
            container.save()
        except KernelError as error:
            if error.number == errno.ENOENT:
                return
            if not self.waiting:
                log_failure("the state of a container is written when it can be", error)
                self._loop.after(RETRY_S, self._save_again)
            self.waiting[container.id] = container

    def _save_again(self) -> None:
        waiting, self.waiting = self.waiting, {}
        for container in waiting.values():
            self.save(container)


def read_request(directory: str) -> dict[str, object]:
    """Return the request that made the container."""
    with open(f"{directory}/state.json", "rb") as file:
        request = json.load(file)["request"]
    assert isinstance(request, dict)
    return request


def load_container(container_id: str, directory: str) -> Container | None:
    """Read a container back from its files; None if it was never committed or the files are damaged."""
    try:
        return _read_container(container_id, directory)
    except FileNotFoundError:
        return None
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        log_failure(f"removing container {container_id}, whose state is damaged", error)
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
    if state.get("version", 0) > STATE_VERSION:
        what = f"container {container_id} was made by a newer version ({state['version']}) than this ({STATE_VERSION})"
        log(WARNING, f"supervisor: {what}: what is not known here is left out")
    container = Container(container_id, directory)
    for key in _PERSISTENT:
        if key in state:  # what an older version did not write stays as it begins
            setattr(container, key, state[key])
    container.take_plan(plan)
    return container
