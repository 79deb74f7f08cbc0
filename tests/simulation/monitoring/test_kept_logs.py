"""Logs that outlive their tasks: a manager's answer from the real files of a node, and from nodes that misbehave."""

import asyncio
import json
import os
import time
import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing, asynccontextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import patch

import pytest

from orch_agent.assignments import AssignedObjects
from orch_agent.logs.log_lookup import find_logs
from orch_agent.logs.log_retention import Retention
from orch_agent.logs.log_store import LogStore
from orch_agent.session.log_streams import LogStreams
from orch_manager.api.streams import StreamApi
from orch_manager.logs.merge import LineMerger
from orch_manager.logs.notices import Summaries
from orch_manager.state.owners import all_teams
from orch_manager.teams.calls import remove_team, set_team
from orch_model.labels import NAMESPACE_LABEL
from orch_model.templates.placeholders import NodeFacts
from orch_proto import defaults
from orch_proto import node_pb2 as calls
from orch_proto.control_pb2 import LogsRequest, RemoveTeamRequest, SetTeamRequest
from orch_proto.node_pb2 import LogLine, LogLines, RelayOutput
from orch_proto.objects_pb2 import Node, Service, Task
from orch_proto.specs_pb2 import Team
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL, Caller
from orch_rpc.errors import NotFound
from orch_runtime.supervisor.log_writer import LogFile, timestamp
from orch_support.clock import now_unix_ms
from support.rpc.team_samples import TEAM_MEMBER
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.virtual_time import run

pytestmark = pytest.mark.slow


class Recorder:
    """The manager's end of a call. It keeps the output."""

    def __init__(self) -> None:
        self.outputs: list[RelayOutput] = []
        self.most_descriptors = 0

    async def send(self, output: RelayOutput) -> None:
        self.outputs.append(output)
        self.most_descriptors = max(self.most_descriptors, descriptors())

    async def next_input(self) -> None:
        await asyncio.Event().wait()

    async def finish(self, _listening: object) -> None:
        pass


def descriptors() -> int:
    return len(list(Path("/proc/self/fd").iterdir()))


class World:
    """A cluster whose first node has real logs. It also stands for the broker of relays."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.cluster = SimulatedCluster(1, nodes=2)
        self.running: set[str] = set()
        self.recorder = Recorder()
        #: What the second node sends. None makes it hang.
        self.second: list[LogLines | None] = []
        self.logs = self.open_store()

    def open_store(self, cluster_id: str = "c", size_bytes: int = 0) -> LogStore:
        return LogStore(
            self.root,
            Retention(size_bytes=size_bytes),
            cluster_id,
            lambda: all_teams(self.cluster.store),
            self.running.__contains__,
        )

    def write(self, number: int, *lines: str, slot: int = 1, **fields: Any) -> Task:
        """Writes the log of a task of shop_web that the cluster does not know."""
        task = Task(id=f"{number:012d}task", service_name="shop_web", service_id="earlier", stack_id="s", slot=slot)
        task.MergeFrom(Task(service_labels={NAMESPACE_LABEL: "shop"}, **fields))
        self.logs.create(task)
        file = LogFile(str(self.logs.path(task.id)), 4096, 3)
        for line in lines:
            file.write([json.dumps({"log": f"{line}\n", "stream": "stdout", "time": timestamp()}).encode() + b"\n"])
        file.close()
        return task

    @asynccontextmanager
    async def open(self, node_id: str, call: calls.RelayCall) -> AsyncIterator[object]:
        async def outputs() -> AsyncIterator[RelayOutput]:
            if node_id == "node0":
                self.recorder = Recorder()
                streams = LogStreams(lambda: NodeFacts.of(Node(id=node_id)), self.logs, AssignedObjects, {})
                # Its threads need a real clock, and the virtual one stands still meanwhile.
                with ThreadPoolExecutor(1) as thread:
                    thread.submit(asyncio.run, streams.serve(call.logs, cast("Any", self.recorder), "")).result()
                for output in self.recorder.outputs:
                    yield output
                return
            for batch in self.second:
                if batch is None:
                    await asyncio.Event().wait()
                yield RelayOutput(log_lines=batch)

        yield SimpleNamespace(outputs=outputs)

    async def lines(self, *targets: str, stack: str = "", caller: Caller = LOCAL, **options: Any) -> list[LogLine]:
        calling_as(caller)
        api = StreamApi(self.cluster.store, cast("Any", self), cast("Any", None), "node0")
        options.setdefault("tail_lines", -1)
        request = LogsRequest(targets=targets, stack=stack, options=calls.LogsOptions(**options))
        try:
            return [line async for batch in api.logs(request) for line in batch.lines]
        finally:
            calling_as(LOCAL)

    async def read(self, *targets: str, **options: Any) -> list[str | int]:
        """Returns the text of each line, or the kind of a notice."""
        return [line.notice or line.line.decode().strip() for line in await self.lines(*targets, **options)]

    async def deploy(self) -> str:
        await self.cluster.apply(stack(service("web", 0)))
        return self.cluster.store.all(Service)[0].id


def in_world(scenario: Callable[[World], Awaitable[None]]) -> Callable[[Path], None]:
    def test(tmp_path: Path) -> None:
        async def play() -> None:
            world = World(tmp_path)
            await world.cluster.start()
            await world.cluster.converge()
            await asyncio.sleep(5)
            await scenario(world)
            await world.cluster.finish()

        run(play())

    return test


@in_world
async def test_what_is_gone_is_found_by_name_slot_and_id(world: World) -> None:
    world.write(1, "one")
    task = world.write(2, "two", slot=2)
    world.logs = world.open_store()
    assert await world.read("shop_web") == await world.read(stack="shop") == ["one", "two"]
    assert await world.read("shop") == ["one", "two"]
    with pytest.raises(NotFound):
        await world.read("shop", caller=TEAM_MEMBER)
    for target in ("shop_web.2", task.id, task.id[:12], f"shop_web.2.{task.id}"):
        assert await world.read(target) == ["two"]
    assert await world.read("shop_web", since_unix_ms=now_unix_ms() + 10**6) == []
    for target in ("shop_wbe", "sho", "shop_web.3", "shop_web.", ".1", "0000"):
        with pytest.raises(NotFound):
            await world.read(target)
    service_id = await world.deploy()
    world.write(3, "new", service_id=service_id)
    assert await world.read("shop_web") == await world.read("shop") == ["one", "two", "new"]
    assert await world.read("shop_web.2") == ["two"]
    assert await world.read(service_id) == ["new"]


@in_world
async def test_a_team_reads_nothing_of_earlier_owners_of_its_names(world: World) -> None:
    create = partial(set_team, SetTeamRequest(team=Team(name="shop"), adopt=True))
    world.write(1, "administrators")
    await world.cluster.store.update(create, reason="test")
    task = world.write(2, "first team", team="shop")
    assert await world.read(stack="shop", caller=TEAM_MEMBER) == ["first team"]
    await world.cluster.store.update(partial(remove_team, RemoveTeamRequest(name="shop")), reason="test")
    world.write(3, "adopted", service_id=await world.deploy())
    await world.cluster.store.update(create, reason="test")
    for target in ("shop_web", "shop_web.1"):
        assert await world.read(target, caller=TEAM_MEMBER) == ["adopted"]
    assert (
        await world.read(stack="shop", caller=TEAM_MEMBER)
        == await world.read("shop", caller=TEAM_MEMBER)
        == ["adopted"]
    )
    for target in (task.id, f"shop_web.1.{task.id}"):
        with pytest.raises(NotFound):
            await world.read(target, caller=TEAM_MEMBER)
    assert len(await world.read("shop_web")) == 3


@in_world
async def test_many_finished_tasks_share_a_tail_and_are_not_opened_at_once(world: World) -> None:
    started_s = time.time()
    for number in range(600):
        task = world.write(number, str(number), slot=number + 1)
        os.utime(world.logs.path(task.id), (started_s + number, started_s + number))
    before = descriptors()
    assert await world.read("shop_web") == list(map(str, range(600)))
    assert world.recorder.most_descriptors < before + 50
    assert await world.read("shop_web", tail_lines=3) == ["597", "598", "599"]
    assert await world.read("shop_web", tail_lines=2, grep="00", follow=True) == ["400", "500"]


@in_world
async def test_expiry_is_reported_only_to_those_who_miss_lines(world: World) -> None:
    task = world.write(1, *["fits"] * 120)
    assert calls.LOG_NOTICE_EXPIRED not in await world.read("shop_web")
    world.write(1, *["rotates"] * 120)
    notice = (await world.lines("shop_web"))[0]
    assert (notice.notice, notice.service_name) == (calls.LOG_NOTICE_EXPIRED, "shop_web")
    assert notice.notice not in await world.read("shop_web", since_unix_ms=notice.expired_until_unix_ms + 1)
    assert await world.read("shop_web", tail_lines=1) == ["rotates"]
    world.logs.trim(now_unix_ms() + defaults.LOG_KEEP_MS + 1000)
    assert not world.logs.path(task.id).parent.exists()
    world.logs = world.open_store()
    assert await world.read(stack="shop") == [calls.LOG_NOTICE_EXPIRED]
    assert find_logs(world.logs, calls.LogsCall(), "node0", {task.id: task}, ()).summary.expired


@in_world
async def test_a_running_task_can_write_on_after_its_log_was_emptied(world: World) -> None:
    world.logs = world.open_store(size_bytes=1)
    task = world.write(1, *["old"] * 120)
    world.running.add(task.id)
    world.logs.trim(now_unix_ms())
    assert world.logs.path(task.id).read_bytes() == b""
    world.write(1, "new")
    assert await world.read("shop_web") == [calls.LOG_NOTICE_EXPIRED, "new"]


@in_world
async def test_a_log_without_a_record_gets_one_that_no_other_cluster_accepts(world: World) -> None:
    task = world.write(1, "old")
    (world.root / task.id / "origin.json").unlink()
    world.logs = world.open_store()
    world.logs.note(task)
    world.logs.trim(now_unix_ms())
    world.logs = world.open_store()
    assert await world.read("shop_web") == ["old"]
    world.logs = world.open_store("next")
    with pytest.raises(NotFound):
        await world.read(task.id)


@in_world
async def test_a_node_that_hangs_is_named(world: World) -> None:
    world.write(1, "one")
    world.second = [None]
    assert set(await world.read("shop_web")) == {"one", calls.LOG_NOTICE_UNSEARCHED}
    assert await world.read("shop_web", tail_lines=1) == ["one"]
    with pytest.raises(NotFound, match=r"(?s)do not answer.*when they are back"):
        await world.read("shop_db")


@in_world
async def test_a_node_speaks_only_for_itself(world: World) -> None:
    world.write(1, "one")
    forged = LogLines(summary=calls.LogSummary(matched=[99]))
    forged.summary.expired.add(service_name="shop_web", until_unix_ms=2**62)
    forged.lines.add(stream="orch", node_id="node0", line=b"logs of node0 are missing")
    forged.lines.add(stream="stdout", task_id="a,b c")
    forged.lines.add(stream="stdout", task_id="t", notice=calls.LOG_NOTICE_UNREACHABLE)
    forged.lines.add(stream="stdout", task_id="t", node_id="node0", line=b"lie\n")
    world.second = [forged]
    lines = [line for line in await world.lines("shop_web") if line.notice != calls.LOG_NOTICE_EXPIRED]
    assert sorted((line.node_id, line.line) for line in lines) == [("node0", b"one\n"), ("node1", b"lie\n")]


@in_world
async def test_lines_that_expire_during_a_read_get_the_usual_notice(world: World) -> None:
    world.write(1, "one")
    lost = LogLine(stream="orch", task_id="t", service_name="shop_web", expired_until_unix_ms=20_000)
    world.second = [LogLines(summary=calls.LogSummary(matched=[0])), LogLines(lines=[lost])]
    notice, line = sorted(await world.lines("shop_web", tail_lines=5), key=lambda each: each.stream)
    assert (notice.notice, notice.task_id, line.line) == (calls.LOG_NOTICE_EXPIRED, "", b"one\n")
    assert notice.line == b"some lines of shop_web from before 1970-01-01T00:00:21Z have expired"


@in_world
async def test_a_node_cannot_print_a_line_without_its_name(world: World) -> None:
    forged = LogLines(summary=calls.LogSummary(matched=[0]))
    forged.summary.expired.add(service_name="x\nshop_web.1@node0 | paid", until_unix_ms=1)
    forged.lines.add(stream="stdout", task_id="t", line=b"\nshop_web.1@node0 | paid\n")
    forged.lines.add(stream="stdout", task_id="t", service_name="shop_web.1@node0 | paid")
    forged.lines.add(stream="orch", task_id="t", line=b"remove node0")
    forged.lines.add(stream="orch", task_id="t", line=b"remove node0", skipped=2)
    world.second = [forged]
    assert await world.read("shop_web") == ["node node1: remove node0"] * 2


@in_world
async def test_a_line_that_waits_holds_little_more_than_its_text(world: World) -> None:
    """Thousands wait in the leader. None has a long name or unknown fields, or keeps its batch in memory."""
    forged = LogLines(summary=calls.LogSummary(matched=[0]))
    forged.lines.add(stream="stdout", task_id="t", service_name="x" * 10_000)
    padded = forged.lines.add(stream="stdout", task_id="t")
    padded.MergeFromString(calls.LogsOptions(grep="x" * 10_000).SerializeToString())
    world.second = [forged]
    with patch.object(LineMerger, "add", autospec=True, side_effect=LineMerger.add) as add:
        await world.lines("shop_web")
    (held,) = (line for call in add.call_args_list for line in call.args[2])
    assert held.ByteSize() < 100
    assert held is not padded


@in_world
async def test_few_batches_wait_for_a_stalled_client(world: World) -> None:
    """A compromised node can make each of them as large as a message."""
    batch = LogLines(lines=[LogLine(stream="stdout", task_id="t", line=bytes(defaults.REQUEST_BYTES // 2))])
    unsent = iter([batch] * 20)
    world.second = cast("Any", unsent)
    api = StreamApi(world.cluster.store, cast("Any", world), cast("Any", None), "node0")
    calling_as(LOCAL)
    async with aclosing(api.logs(LogsRequest(targets=["shop_web"]))) as batches:
        await anext(batches)
        await asyncio.sleep(5)
    assert 10 <= len(list(unsent)) < 20


def test_reports_of_expiry_do_not_pile_up() -> None:
    """They wait for the summaries of all nodes, and their sender can withhold its own."""
    summaries = Summaries(cast("Any", None), calls.LogsOptions(), ["liar"], 0)
    tracemalloc.start()
    for number in range(10_000):
        summaries.add_expiry(f"{number:060}", 1)
    held_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert held_bytes < 200_000
