"""Streams the logs of this node's tasks to a client."""

import asyncio
import copy
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Collection, Mapping
from contextlib import AsyncExitStack, aclosing
from dataclasses import dataclass
from functools import partial

from orch_agent.assignments import AssignedObjects
from orch_agent.client_stream import ClientStream
from orch_agent.client_threads import run_for_client
from orch_agent.errors import RelayFailed
from orch_agent.logs.log_lookup import FoundLog, find_logs
from orch_agent.logs.log_order import merge_by_time
from orch_agent.logs.log_reader import stream_records
from orch_agent.logs.log_store import LogStore
from orch_agent.task.controller import TaskController
from orch_model.access.paths import is_task_id
from orch_model.templates.placeholders import NodeFacts, container_key
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_proto.objects_pb2 import Task
from orch_rpc.batching import log_batches
from orch_support.cancellation import first_error_group
from orch_support.waiting import wait_for_event

_PULSE_S = defaults.LOG_SILENCE_MS / 5000


class LogStreams:
    """Serves the streaming call that reads and follows task logs on this node.

    `controllers` is a live view of the node's tasks by ID.
    """

    def __init__(
        self,
        node: Callable[[], NodeFacts],
        store: LogStore,
        assigned: Callable[[], AssignedObjects],
        controllers: Mapping[str, TaskController],
    ) -> None:
        self._node = node
        self._store = store
        self._assigned = assigned
        self._controllers = controllers

    async def serve(self, call: calls.LogsCall, client: ClientStream, caller: str) -> None:
        """Streams the requested log lines to a client, until the logs end.

        All calls of the same `caller` share one fair share of the log reader thread.
        """
        if not all(map(is_task_id, call.task_ids)):
            raise RelayFailed("INVALID_ARGUMENT", "cannot read logs: a task ID is not valid; list tasks with orch ps")
        await self._forward_logs(call, client, caller)
        await client.send(calls.RelayOutput(result=calls.RelayResult()))

    async def _forward_logs(self, call: calls.LogsCall, client: ClientStream, caller: str) -> None:
        tasks = {container_key(task): task for task in map(self._task, call.task_ids)}
        # While following, the manager asks for each new task in a call of its own.
        left_out = set(self._controllers) if call.options.follow else set()
        found = await run_for_client(caller, partial(find_logs, self._store, call, self._node().id, tasks, left_out))
        answer = _Answer(self._node(), call.options, client, caller)
        followed = {}
        for task_id in call.task_ids:
            controller = self._controllers.get(task_id)
            if call.options.follow and controller is not None and not controller.output_closed.is_set():
                followed[task_id] = controller.output_closed
        is_read = asyncio.Event()
        async with first_error_group() as group:
            if call.wants_summary:
                await client.send(calls.RelayOutput(log_lines=calls.LogLines(summary=found.summary)))
                group.create_task(_send_signs_of_life(client, is_read))
            tails = [tail for logs in found.groups async for tail in answer.share_tail(logs, followed)]
            await answer.send_in_order([(log, count) for log, count in tails if log.task_id not in followed])
            is_read.set()
            # Merging by time would wait for a task that writes nothing, so followed lines are sent as they come.
            for log, count in tails:
                if log.task_id in followed:
                    group.create_task(answer.send(answer.lines(log, count, followed[log.task_id])))

    def _task(self, task_id: str) -> Task:
        if controller := self._controllers.get(task_id):
            return controller.task
        return self._assigned().tasks.get(task_id) or Task(id=task_id)


@dataclass(frozen=True, slots=True)
class _Answer:
    """Reads the log lines for one logs call, and sends them to the client."""

    node: NodeFacts
    options: calls.LogsOptions
    client: ClientStream
    caller: str

    async def share_tail(self, logs: list[FoundLog], followed: Collection[str]) -> AsyncIterator[tuple[FoundLog, int]]:
        """Divides the requested tail length among a group of logs, newest first, and yields (log, number of lines).

        The log of a running task always gets the full length. Any other log gets what the newer logs have not used, and
        is skipped if that is nothing.
        """
        left = self.options.tail_lines
        for log in logs:
            is_followed = log.task_id in followed
            is_running = log.is_open or is_followed
            length = self.options.tail_lines if is_running else left
            if left > 0 and log is not logs[-1]:
                found = sum([len(lines) async for lines in self.lines(log, left)])
                left = max(0, left - found)
                # Skip a log without matching lines, or a search would read all of it again.
                if not found and not is_followed:
                    continue
            if length or is_running:
                yield log, length

    async def send_in_order(self, tails: list[tuple[FoundLog, int]]) -> None:
        """Sends the existing lines of several logs, merged by timestamp. Each log comes with its tail length."""
        async with AsyncExitStack() as stack:
            streams = [await stack.enter_async_context(aclosing(self.lines(log, count))) for log, count in tails]
            await self.send(merge_by_time(streams, [log.origin.created_unix_ms * 1_000_000 for log, _ in tails]))

    async def send(self, chunks: AsyncGenerator[list[calls.LogLine]]) -> None:
        """Sends chunks of lines, and closes their source, so that a client that leaves frees its files and memory."""
        async with aclosing(chunks):
            async for lines in chunks:
                for batch in log_batches(lines):
                    await self.client.send(calls.RelayOutput(log_lines=batch))

    async def lines(
        self, log: FoundLog, tail_lines: int, output_closed: asyncio.Event | None = None
    ) -> AsyncGenerator[list[calls.LogLine]]:
        """Yields a log's lines in chunks, labelled with their task and node.

        With `output_closed`, it follows the log until that event is set.
        """
        options = copy.deepcopy(self.options)
        options.tail_lines = tail_lines
        async with aclosing(stream_records(log.path, options, output_closed, self.caller, log.span)) as chunks:
            async for records in chunks:
                yield [
                    calls.LogLine(
                        task_id=log.task_id,
                        service_name=log.origin.service_name,
                        slot=log.origin.slot,
                        node_id=self.node.id,
                        node_hostname=self.node.hostname,
                        timestamp_unix_ns=record.timestamp_unix_ns,
                        stream=record.stream,
                        line=record.line,
                        skipped=record.skipped,
                        expired_until_unix_ms=record.expired_until_unix_ms,
                    )
                    for record in records
                ]


async def _send_signs_of_life(client: ClientStream, is_read: asyncio.Event) -> None:
    """Sends empty keepalive messages until `is_read` is set, so the manager can tell a long search from a hung node."""
    while True:
        await wait_for_event(is_read, _PULSE_S)
        if is_read.is_set():
            return
        await client.send(calls.RelayOutput(log_lines=calls.LogLines()))
