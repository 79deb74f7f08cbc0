"""Relaying logs to the manager over a real gRPC stream."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import grpc
import pytest

from orch_agent.assignments import AssignedObjects
from orch_agent.logs.log_retention import Retention
from orch_agent.logs.log_scheduler import run_round_robin
from orch_agent.logs.log_store import LogStore
from orch_agent.session.log_streams import LogStreams
from orch_agent.session.relay import RelayServer
from orch_proto.dispatcher_pb2 import RelayDown
from orch_proto.dispatcher_pb2_grpc import RelayServicer, add_RelayServicer_to_server
from orch_proto.node_pb2 import LogsCall, LogsOptions, RelayCall, RelayInput, RelayOutput
from orch_proto.objects_pb2 import Task

LINES = 20_000
TASK = Task(id="t", service_name="web", slot=1)


def serve_logs(
    directory: Path, receive: Callable[[Any], Awaitable[None]], over: asyncio.Event, *, follow: bool
) -> None:
    """Serves a task's log to a fake manager that reads it with the given function."""

    class Manager(RelayServicer):
        async def Open(self, _requests: object, context: Any) -> None:  # noqa: N802 -- gRPC's name
            await context.read()
            call = LogsCall(task_ids=["t"], options=LogsOptions(tail_lines=-1, follow=follow))
            await context.write(RelayDown(call=RelayCall(logs=call)))
            await receive(context)

    async def talk() -> None:
        nothing = cast("Any", None)
        logs = LogStreams(
            node=cast("Any", lambda: SimpleNamespace(id="n", hostname="one")),
            store=LogStore(directory, Retention(), "cluster", dict, lambda _key: True),
            assigned=AssignedObjects,
            controllers={"t": cast("Any", SimpleNamespace(output_closed=over, task=TASK))},
        )
        relay = RelayServer(
            node_id="n",
            logs=logs,
            images=nothing,
            builds=nothing,
            volumes=nothing,
            snapshots=nothing,
            backups=nothing,
            containers=nothing,
        )
        server = grpc.aio.server()
        add_RelayServicer_to_server(Manager(), server)
        server.add_insecure_port(f"unix:{directory}/manager")
        await server.start()
        async with grpc.aio.insecure_channel(f"unix:{directory}/manager") as channel, asyncio.timeout(20):
            await relay.serve("r", channel)
        await server.stop(None)

    asyncio.run(talk())


def write_log(directory: Path, count: int) -> None:
    records = ({"log": f"{number}\n", "stream": "stdout", "time": "2026-01-01T00:00:00Z"} for number in range(count))
    (directory / "t").mkdir()
    (directory / "t/container.log").write_text("".join(json.dumps(record) + "\n" for record in records))


def test_slow_manager_gets_every_line_and_the_result(tmp_path: Path) -> None:
    """The agent keeps the call open while lines are still in flight."""
    write_log(tmp_path, LINES)
    received: list[RelayOutput] = []

    async def slowly(context: Any) -> None:
        while (message := await context.read()) is not grpc.aio.EOF:
            received.append(message.output)
            await asyncio.sleep(0.005)

    serve_logs(tmp_path, slowly, asyncio.Event(), follow=False)
    lines = [int(line.line) for output in received for line in output.log_lines.lines]
    assert lines == list(range(LINES))
    assert received[-1].WhichOneof("output") == "result"


def test_following_an_idle_task_ends_on_disconnect(tmp_path: Path) -> None:
    """The agent notices a disconnected client without waiting for another log line."""
    write_log(tmp_path, 1)

    async def briefly(context: Any) -> None:
        assert (await context.read()).output.log_lines.lines
        await context.write(RelayDown(input=RelayInput(cancel=True)))

    serve_logs(tmp_path, briefly, asyncio.Event(), follow=True)


def test_a_lost_stream_is_not_wrapped_in_another_error(tmp_path: Path) -> None:
    """The relay would take it for a fault, and log a traceback for each client that leaves early."""

    async def send(_output: RelayOutput) -> None:
        raise asyncio.InvalidStateError

    write_log(tmp_path, 1)
    store = LogStore(tmp_path, Retention(), "cluster", dict, lambda _key: True)
    logs = LogStreams(cast("Any", lambda: SimpleNamespace(id="n", hostname="one")), store, AssignedObjects, {})
    client = cast("Any", SimpleNamespace(send=send, next_input=asyncio.Event().wait))
    with pytest.raises(asyncio.InvalidStateError):
        asyncio.run(logs.serve(LogsCall(task_ids=["t"], wants_summary=True), client, ""))


@pytest.mark.parametrize("follow", [False, True])
def test_a_lost_stream_closes_its_log_at_once(tmp_path: Path, *, follow: bool) -> None:
    """The error's traceback refers to the reader, which must not keep its file and its lines until a collection."""

    async def send(_output: RelayOutput) -> None:
        raise asyncio.InvalidStateError

    def open_logs() -> list[Path]:
        return [link for link in Path("/proc/self/fd").iterdir() if link.resolve() == tmp_path / "t/container.log"]

    async def scenario() -> None:
        store = LogStore(tmp_path, Retention(), "cluster", dict, lambda _key: True)
        controllers = {"t": cast("Any", SimpleNamespace(output_closed=asyncio.Event(), task=TASK))}
        node = cast("Any", lambda: SimpleNamespace(id="n", hostname="one"))
        call = LogsCall(task_ids=["t"], options=LogsOptions(tail_lines=-1, follow=follow))
        with pytest.raises(asyncio.InvalidStateError) as kept_traceback:
            await LogStreams(node, store, AssignedObjects, controllers).serve(
                call, cast("Any", SimpleNamespace(send=send)), ""
            )
        async for _ in run_round_robin("", iter(())):  # Waits for the reader thread, which closes the file.
            pass
        assert not open_logs(), kept_traceback

    write_log(tmp_path, LINES)
    asyncio.run(scenario())
