"""Serves a logs request by merging the lines from all nodes, in approximate time order."""

import asyncio
import copy
from collections.abc import AsyncGenerator, Coroutine, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import batched
from typing import Final

from orch_manager.logs.merge import WINDOW_S, LineMerger
from orch_manager.logs.notices import PLAIN_NAME, Summaries, may_have_logs, node_notice
from orch_manager.logs.targets import LogTargets
from orch_manager.relay.broker import RelayBroker
from orch_manager.store.store import Store
from orch_model.access.paths import is_task_id
from orch_model.log_cursor import LogCursor
from orch_model.log_losses import asks_for_history
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_proto.control_pb2 import LogsRequest
from orch_proto.node_pb2 import CallError, LogLine, LogLines, LogsCall, LogsOptions
from orch_proto.objects_pb2 import NODE_STATE_READY, Node, Service, Stack, Task
from orch_rpc.batching import log_batches
from orch_rpc.errors import OrchError, Unavailable
from orch_support.clock import now_unix_ms

#: The number of log batches buffered for a slow client. A compromised node can make each as large as a message.
_QUEUE_BATCHES: Final = 4
_LINES_PER_ITERATION: Final = 4000
#: How many nodes without any of the current tasks are searched concurrently for logs of earlier tasks.
_OTHER_NODES: Final = 64
#: While following logs: the shortest time between two checks for new tasks, or for a node to reconnect.
_POLL_S: Final = 0.5


@dataclass(slots=True)
class _Source:
    """The state of reading logs from one node. Its call is repeated from `cursor` after an outage."""

    node: Node
    call: LogsCall
    cursor: LogCursor
    #: The IDs of the tasks in the call, and of the earlier tasks whose lines the node has sent.
    task_ids: set[str] = field(default_factory=set)
    #: Whether the client has already been told about the node's current outage.
    is_noted: bool = False


class LogStream:
    """Streams the logs for one request, by reading from each relevant node and merging the lines by time.

    An unreachable node produces a notice in the stream instead of an error.
    """

    def __init__(self, store: Store, broker: RelayBroker, targets: LogTargets, options: LogsOptions) -> None:
        self._store = store
        self._broker = broker
        self._targets = targets
        self._options = options
        self._term = store.datastore.status().term
        #: The input of `batches`. An item is a node's ID with some of its lines, only the ID when that node's stream
        #: has ended, or None when there may be new tasks or a new leader.
        self._queue = asyncio.Queue[tuple[str, list[LogLine]] | str | None](maxsize=_QUEUE_BATCHES)
        # A search waits longer for slow nodes, because a node with many logs may take seconds to find its first match.
        is_search = bool(options.grep) and not options.follow
        self._merger = LineMerger(window_s=defaults.LOG_SILENCE_MS / 1000 if is_search else WINDOW_S)
        self._jobs: set[asyncio.Task[None]] = set()
        self._other_nodes = asyncio.Semaphore(_OTHER_NODES)
        self._first_tasks = self._new_tasks()
        if targets.selectors:
            for node in store.all(Node):
                if may_have_logs(node, targets, options, now_unix_ms()):
                    self._first_tasks.setdefault(node.id, [])
        self._summaries = Summaries(targets, options, self._first_tasks, now_unix_ms())

    async def batches(self) -> AsyncGenerator[LogLines]:
        """Yields the merged log lines and notices in batches.

        When a service or stack is followed, the stream includes tasks that are created later, and lasts until the
        service or stack is removed.
        """

        async def report_changes() -> None:
            while not signal.closed:
                await self._queue.put(None)
                await asyncio.sleep(_POLL_S)
                await signal.wait()

        async def report_elections() -> None:
            async for _ in self._store.datastore.leadership():
                await self._queue.put(None)

        signal = self._store.signal(Task, Service, Stack)
        try:
            self._summaries.take()  # If there is no node to ask, this raises NotFound for an unknown target at once.
            self._start_readers(self._first_tasks, self._options, self._targets.selectors)
            if self._options.follow:
                self._start(report_changes())
                self._start(report_elections())
            while not self._merger.finished or self._targets.may_grow:
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._merger.wait_s()):
                        item = await self._queue.get()
                    if item is None:
                        self._follow_new_tasks()
                    elif isinstance(item, str):
                        self._merger.finish(item)
                    else:
                        self._merger.add(*item)
                for batch in log_batches(self._summaries.take() + self._merger.take()):
                    yield batch
        finally:
            signal.close()
            for job in self._jobs:
                job.cancel()
            await asyncio.gather(*self._jobs, return_exceptions=True)

    def _start(self, work: Coroutine[None, None, None]) -> None:
        job = asyncio.create_task(work, name="logs")
        self._jobs.add(job)
        job.add_done_callback(self._jobs.discard)

    def _new_tasks(self) -> dict[str, list[str]]:
        by_node: dict[str, list[str]] = {}
        for task in self._targets.take():
            by_node.setdefault(task.node_id, []).append(task.id)
        return by_node

    def _follow_new_tasks(self) -> None:
        if self._store.datastore.status().term != self._term:
            # The nodes have moved to the new leader, so no more lines would arrive here.
            raise Unavailable("cannot follow the logs", "the leader has changed", "repeat the command")
        in_full = copy.deepcopy(self._options)
        in_full.tail_lines = -1
        self._start_readers(self._new_tasks(), in_full, [])

    def _start_readers(
        self, tasks_by_node: dict[str, list[str]], options: LogsOptions, selectors: list[calls.LogSelector]
    ) -> None:
        for node_id, task_ids in tasks_by_node.items():
            node = self._store.get(Node, node_id) or Node(id=node_id)
            call = LogsCall(task_ids=sorted(task_ids), selectors=selectors, wants_summary=True)
            source = _Source(node, call, LogCursor(LogsRequest(options=options), now_unix_ms()), set(task_ids))
            self._merger.add_stream(node_id)
            self._start(self._read_tasks(source) if task_ids else self._read_earlier_tasks(source))

    async def _read_earlier_tasks(self, source: _Source) -> None:
        """Queues the logs of earlier tasks from a node that has none of the current tasks.

        Finally it queues the node's ID, which marks the end of that node's stream.
        """
        async with self._other_nodes:
            error = await self._call(source)
        if error.message and asks_for_history(self._options):
            problem = f"are missing, if it ran earlier tasks: {_reason(error)}"
            await self._note(source, problem, calls.LOG_NOTICE_UNSEARCHED)
        await self._queue.put(source.node.id)

    async def _read_tasks(self, source: _Source) -> None:
        """Queues the log lines of a node's tasks, and then the node's ID to mark the end of its stream.

        If the logs are followed, reading resumes when the node returns from an outage.
        """
        node_id = source.node.id
        # After an election, the client may reconnect to the new leader before the node does.
        if self._options.follow and self._broker.is_awaited(node_id):
            await self._note(source, "are delayed until it reconnects")
            while self._broker.is_awaited(node_id):  # noqa: ASYNC110 -- ends when it connects or is marked down
                await asyncio.sleep(_POLL_S)
        while True:
            error = await self._call(source)
            resumes = self._options.follow and error.code == "UNAVAILABLE" and self._may_return(source)
            if error.message and not source.is_noted:
                await self._note(
                    source, "are missing until it reconnects" if resumes else f"are missing: {_reason(error)}"
                )
            if not resumes:
                break
            source.is_noted = True
            await asyncio.sleep(_POLL_S)
        await self._queue.put(node_id)

    async def _note(
        self, source: _Source, problem: str, kind: calls.LogNotice.ValueType = calls.LOG_NOTICE_UNREACHABLE
    ) -> None:
        await self._queue.put((source.node.id, [node_notice(kind, source.node, problem)]))

    async def _call(self, source: _Source) -> CallError:
        """Makes one logs call to a node and queues its lines. Returns the call's error, which is empty on success."""
        source.call.options.CopyFrom(source.cursor.next_request().options)
        now_s = asyncio.get_running_loop().time
        error = CallError()
        try:
            async with self._broker.open(source.node.id, calls.RelayCall(logs=source.call)) as relay:
                outputs = relay.outputs()
                last_line_s = now_s()
                while True:
                    async with asyncio.timeout(_batch_timeout_s(source.call, now_s() - last_line_s)):
                        output = await anext(outputs, None)
                    if output is None:
                        break
                    if await self._receive(source, output.log_lines):
                        last_line_s = now_s()
                    error = output.error
        except TimeoutError:
            error = CallError(code="UNAVAILABLE", message="it has stopped answering")
        except OrchError as refusal:
            error = CallError(code=refusal.code.name, message=refusal.why or refusal.what)
        self._summaries.add(source.node, None if error.message else calls.LogSummary())
        return error

    async def _receive(self, source: _Source, batch: LogLines) -> bool:
        """Validates and queues one batch of log lines from a node. Returns whether any line was queued."""
        if batch.HasField("summary"):
            self._summaries.add(source.node, batch.summary)
            await self._queue.put((source.node.id, []))
        has_lines = False
        for part in batched(batch.lines, _LINES_PER_ITERATION, strict=False):
            await asyncio.sleep(0)
            lines = []
            for line in self._checked(source, part):
                if line.expired_until_unix_ms:
                    self._summaries.add_expiry(line.service_name, min(line.expired_until_unix_ms, now_unix_ms()))
                    await self._queue.put((source.node.id, []))
                else:
                    lines.append(line)
            if self._options.follow:  # Drop duplicates, because a resumed stream repeats some lines.
                lines = list(filter(source.cursor.advance, lines))
            if lines:
                has_lines = True
                source.is_noted = False
                await self._queue.put((source.node.id, lines))
        return has_lines

    def _checked(self, source: _Source, lines: Iterable[LogLine]) -> Iterator[LogLine]:
        """Yields the valid log lines from a node, stamped with that node's ID and host name.

        Other lines are dropped, so that a compromised node cannot impersonate another node or the manager.
        """
        node_id = source.node.id
        hostname = source.node.description.hostname
        for line in lines:
            if line.notice or line.stream not in ("stdout", "stderr", "orch"):
                continue
            # Text after an embedded newline would be shown without the node's name, so it could forge a line.
            if line.line.find(b"\n", 0, -1) >= 0 or not PLAIN_NAME.fullmatch(line.service_name):
                continue
            if line.task_id not in source.task_ids:
                if not self._may_be_earlier_task(source, line.task_id):
                    continue
                source.task_ids.add(line.task_id)
            line.node_id = node_id
            line.node_hostname = hostname
            if line.stream == "orch":
                line.line = f"node {hostname or node_id}: ".encode() + line.line
            # Copy the line, because a reference to it would keep the whole batch in memory, while the buffer limits
            # count only its text.
            line.DiscardUnknownFields()
            detached = LogLine()
            detached.CopyFrom(line)
            yield detached

    def _may_be_earlier_task(self, source: _Source, task_id: str) -> bool:
        has_room = len(source.task_ids) < defaults.LOG_BUDGET_INODES
        return bool(source.call.selectors) and has_room and is_task_id(task_id) and task_id not in self._targets.taken

    def _may_return(self, source: _Source) -> bool:
        """Returns whether a followed log stream should wait for an unreachable node to reconnect.

        It waits only while the node and at least one of the requested tasks exist. A stream of individual tasks, unlike
        that of a service or stack, also ends when their node is marked down.
        """
        node = self._store.get(Node, source.node.id)
        if node is None or not any(self._store.get(Task, task_id) for task_id in source.call.task_ids):
            return False
        return node.status.state == NODE_STATE_READY or self._targets.may_grow


def _batch_timeout_s(call: LogsCall, since_last_line_s: float) -> float | None:
    """Returns the timeout in seconds for a node's next batch of log lines.

    The result is None when tasks are followed, because they may be silent for any length of time.
    """
    if call.options.follow and call.task_ids:
        return None
    left_s = defaults.LOG_SEARCH_MS / 1000 - since_last_line_s
    return min(left_s, defaults.LOG_SILENCE_MS / 1000)


def _reason(error: CallError) -> str:
    return error.message.replace("\n", ": ")
