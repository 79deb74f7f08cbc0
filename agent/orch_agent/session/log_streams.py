"""Streams the logs of this node's tasks to a client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping

from orch_agent.client_stream import ClientStream
from orch_agent.errors import RelayFailed
from orch_agent.logs import log_reader as container_logs
from orch_agent.logs.log_order import merge_by_time
from orch_agent.task.controller import TaskController
from orch_agent.task.storage import TaskStorage
from orch_model.access.paths import is_task_id
from orch_model.templates.placeholders import NodeFacts, container_key
from orch_proto import node_pb2 as calls
from orch_rpc.batching import log_batches
from orch_support.cancellation import TaskGroup

LOG_QUEUE_CHUNKS = 16


class LogStreams:
    """Serves the call for logs. `controllers` is a live view of the node's tasks by ID."""

    def __init__(
        self, node: Callable[[], NodeFacts], storage: TaskStorage, controllers: Mapping[str, TaskController]
    ) -> None:
        self._node = node
        self._storage = storage
        self._controllers = controllers

    async def serve(self, call: calls.LogsCall, client: ClientStream) -> None:
        """Sends the requested lines, until they end or the client leaves."""
        if not all(map(is_task_id, call.task_ids)):
            raise RelayFailed("INVALID_ARGUMENT", "cannot read logs: a task ID is not valid; list tasks with orch ps")
        listening = asyncio.create_task(_until_cancelled(client), name="logs-caller")
        forwarding = asyncio.create_task(self._forward_logs(call, client), name="logs-lines")
        try:
            # A client may disconnect while it is following a task that writes nothing.
            await asyncio.wait({listening, forwarding}, return_when=asyncio.FIRST_COMPLETED)
            if forwarding.done():
                forwarding.result()
                await client.send(calls.RelayOutput(result=calls.RelayResult()))
                await client.finish(listening)
        finally:
            listening.cancel()
            forwarding.cancel()
            await asyncio.gather(listening, forwarding, return_exceptions=True)

    async def _forward_logs(self, call: calls.LogsCall, client: ClientStream) -> None:
        if not call.options.follow:
            async for lines in merge_by_time([self._task_lines(task_id, call.options) for task_id in call.task_ids]):
                for batch in log_batches(lines):
                    await client.send(calls.RelayOutput(log_lines=batch))
            return
        # Merging by time would wait for a silent task, so followed lines are sent as they come. None ends a log.
        queue: asyncio.Queue[calls.LogLines | None] = asyncio.Queue(LOG_QUEUE_CHUNKS)
        async with TaskGroup() as group:
            for task_id in call.task_ids:
                group.create_task(self._read_log(task_id, call.options, queue))
            ended = 0
            while ended < len(call.task_ids):
                chunk = await queue.get()
                if chunk is None:
                    ended += 1
                else:
                    await client.send(calls.RelayOutput(log_lines=chunk))

    async def _read_log(
        self, task_id: str, options: calls.LogsOptions, queue: asyncio.Queue[calls.LogLines | None]
    ) -> None:
        async for lines in self._task_lines(task_id, options):
            for batch in log_batches(lines):
                await queue.put(batch)
        await queue.put(None)

    async def _task_lines(self, task_id: str, options: calls.LogsOptions) -> AsyncIterator[list[calls.LogLine]]:
        """Yields a task's log lines in chunks."""
        controller = self._controllers.get(task_id)
        output_closed = controller.output_closed if controller is not None else None
        task = controller.task if controller is not None else None
        path = self._storage.log_path(container_key(task) if task is not None else task_id)
        async for records in container_logs.stream_records(path, options, output_closed):
            yield [
                calls.LogLine(
                    task_id=task_id,
                    service_name=task.service_name if task is not None else "",
                    slot=task.slot if task is not None else 0,
                    node_id=self._node().id,
                    node_hostname=self._node().hostname,
                    timestamp_unix_ns=record.timestamp_unix_ns,
                    stream=record.stream,
                    line=record.line,
                    skipped=record.skipped,
                )
                for record in records
            ]


async def _until_cancelled(client: ClientStream) -> None:
    while await client.next_input() is not None:
        pass
