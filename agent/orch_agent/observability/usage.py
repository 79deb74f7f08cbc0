"""Samples the resource usage of the node and its tasks, and the requests to routes, and saves their history."""

import asyncio
import os
import shutil
import threading
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from google.protobuf.message import DecodeError

from orch_agent.errors import LinkLost, LinkRefused
from orch_agent.faults import FaultBoundary
from orch_agent.host.capacity import read_memory
from orch_agent.observability.request_history import RequestHistory
from orch_agent.observability.usage_history import Reading, UsageHistory
from orch_agent.runtime import Runtime
from orch_agent.task.controller import TaskController
from orch_proto import defaults
from orch_proto.node_pb2 import UsageCall, UsageResult
from orch_proto.objects_pb2 import Task
from orch_proto.types_pb2 import TASK_STATE_RUNNING, TaskStatus
from orch_support import loggers
from orch_support.clock import now_unix_ms
from orch_support.state_files import write_file

log = loggers.get("usage")
_STEP_MS: Final = defaults.USAGE_FINE_STEP_MS


class _Counter(NamedTuple):
    """A reading of a cumulative CPU time counter, and when it was taken."""

    cpu_ns: float
    at_unix_ms: int


class UsageRecorder:
    """Samples the node's resource usage and request counts periodically, and keeps their history in files.

    The `UsageHistory` and `RequestHistory` are accessed only from threads, never on the event loop.

    Args:
        runtime: reads the counters of containers.
        controllers: a live view of the node's tasks by ID.
        directory: where the files are saved. Its file system is the disk that is measured.
        take_requests: returns the request counts of each service with routes since its previous call.
    """

    def __init__(
        self,
        runtime: Runtime,
        controllers: Mapping[str, TaskController],
        directory: Path,
        take_requests: Callable[[], Awaitable[dict[str, list[int]]]],
    ) -> None:
        self._runtime = runtime
        self._controllers = controllers
        self._file = directory / "history"
        self._history = UsageHistory()
        self._take_requests = take_requests
        self._requests = RequestHistory()
        self._files: dict[Path, UsageHistory | RequestHistory] = {
            self._file: self._history,
            directory / "requests": self._requests,
        }
        self._lock = threading.Lock()
        self._ended: dict[str, tuple[Task, TaskStatus]] = {}
        self._counters: dict[str, _Counter] = {}
        self._node_counter = _Counter(0, 0)
        self._disk_size_bytes = 0

    def task_changed(self, task: Task, status: TaskStatus) -> None:
        """Queues a task for the usage history if this status shows that it has ended.

        A task that was too short-lived to be sampled therefore still appears in the history.
        """
        if status.state > TASK_STATE_RUNNING and status.container.started_at_unix_ms:
            self._ended[task.id] = task, status

    def answer(self, call: UsageCall) -> UsageResult:
        """Answers a query from the history of resource usage or of requests. It blocks, so call it in a thread."""
        with self._lock:
            if call.detail == UsageCall.DETAIL_REQUESTS:
                return self._requests.answer(call)
            result = self._history.answer(call, now_unix_ms())
        result.disk_size_bytes = self._disk_size_bytes
        return result

    async def run(self) -> None:
        """Loads the saved history, and then takes a sample every `USAGE_FINE_STEP_MS` until cancelled.

        The history is saved every `USAGE_COARSE_STEP_MS`, and when the loop ends.
        """
        await asyncio.to_thread(self._load)
        await self._read_tasks()  # CPU rates need an earlier reading as their baseline.
        try:
            while True:
                # The margin keeps a sleep that ends slightly early from sampling the same step twice.
                end = (now_unix_ms() + _STEP_MS // 10) // _STEP_MS * _STEP_MS + _STEP_MS
                await asyncio.sleep((end - now_unix_ms()) / 1000)
                tasks = await self._read_tasks()
                ended, self._ended = self._ended, {}
                await asyncio.to_thread(self._record, end - _STEP_MS, tasks, list(ended.values()))
                with FaultBoundary("history of requests"):
                    await asyncio.to_thread(self._record_requests, end - _STEP_MS, await self._take_requests())
                if end % defaults.USAGE_COARSE_STEP_MS == 0:
                    await asyncio.to_thread(self._save)
        finally:
            await asyncio.to_thread(self._close, list(self._ended.values()))

    async def _read_tasks(self) -> list[tuple[Task, Reading]]:
        try:
            containers = await self._runtime.stats()
        except LinkLost, LinkRefused:
            return []  # `NodeHealth` reports the supervisor's failure.
        now = now_unix_ms()
        before = self._counters
        found = []
        self._counters = {item.id: _Counter(item.cpu_usage_ns, now) for item in containers}
        for item in containers:
            if controller := self._controllers.get(item.id):
                at_start = _Counter(0, item.started_at_unix_ms)
                cores = _cores(before.get(item.id, at_start), self._counters[item.id])
                found.append((controller.task, Reading(cores, item.memory_working_set_bytes)))
        return found

    def _read_node(self) -> Reading:
        # See proc_stat(5). Idle, waiting and stolen time is not usage.
        ticks = [int(word) for word in Path("/proc/stat").read_text(encoding="ascii").split(maxsplit=8)[1:8]]
        user, nice, system, _idle, _waiting, interrupts, soft_interrupts = ticks
        busy_ns = (user + nice + system + interrupts + soft_interrupts) * 1e9 / os.sysconf("SC_CLK_TCK")
        before, self._node_counter = self._node_counter, _Counter(busy_ns, now_unix_ms())
        self._disk_size_bytes = used_bytes = 0
        with suppress(OSError):
            _, used_bytes, free_bytes = shutil.disk_usage(self._file.parent.parent)
            # This excludes the blocks reserved for root, as df(1) does.
            self._disk_size_bytes = used_bytes + free_bytes
        return Reading(_cores(before, self._node_counter), read_memory().used, used_bytes)

    def _record(self, at_unix_ms: int, tasks: list[tuple[Task, Reading]], ended: list[tuple[Task, TaskStatus]]) -> None:
        node = self._read_node()
        with self._lock:
            self._history.record(at_unix_ms, node, tasks)
            for task, status in ended:
                self._history.record_end(task, status)

    def _record_requests(self, at_unix_ms: int, services: dict[str, list[int]]) -> None:
        with self._lock:
            self._requests.record(at_unix_ms, services)

    def _close(self, ended: list[tuple[Task, TaskStatus]]) -> None:
        """Adds the tasks that have ended since the last sample to the history, and saves it for the last time."""
        with self._lock:
            for task, status in ended:
                self._history.record_end(task, status)
        self._save()

    def _load(self) -> None:
        self._read_node()
        for file, history in self._files.items():
            try:
                with self._lock, suppress(FileNotFoundError):
                    history.load(file.read_bytes())
            except (OSError, DecodeError, ValueError) as error:
                log.warning("usage.unreadable", file=str(file), why=str(error))

    def _save(self) -> None:
        for file, history in self._files.items():
            with self._lock:
                data = history.dump()
            try:
                file.parent.mkdir(exist_ok=True)
                if data:
                    write_file(file, data)
                else:
                    file.unlink(missing_ok=True)
            except OSError as error:
                log.warning("usage.not_saved", file=str(file), why=str(error))


def _cores(before: _Counter, now: _Counter) -> float:
    # Average over at least a second, or a container that has only just started would show a meaningless peak.
    elapsed_ms = max(now.at_unix_ms - before.at_unix_ms, 1000)
    return max(now.cpu_ns - before.cpu_ns, 0) / (elapsed_ms * 1e6)
