"""The calls behind the web UI's logs, events and volumes, against a real manager."""

import asyncio
import json
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from orch import LocalSockets, NotFound, OrchError, PermissionDenied, Principal, UserRole
from orch_gateway.web.calls import Call
from orch_gateway.web.feed import Feeds
from orch_gateway.web.routes import ROUTES
from orch_proto import defaults
from orch_proto.control_pb2 import EVENT_LEVEL_CHANGE, EVENT_LEVEL_FAILURE, ApplyStackRequest, SetTeamRequest
from orch_proto.node_pb2 import LocalVolume
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, TASK_STATE_FAILED
from support.manager.process_harness import attached, with_manager
from support.simulation.wire_agent import WireAgent, web_stack

READER = Principal("rita", UserRole.READ)
TEAM_MEMBER = Principal("lee", UserRole.DEPLOY, "blog")
Answers = AsyncGenerator[dict[str, Any]]


class Pages:
    """Makes calls as pages would, to a cluster that runs ``shop_web`` with the volume ``shop_data``."""

    def __init__(self, directory: Path, agent: WireAgent) -> None:
        self.agent = agent
        self._sockets, self._feeds = LocalSockets(directory), Feeds()

    @asynccontextmanager
    async def call(self, name: str, user: Principal = READER, **arguments: object) -> AsyncIterator[Answers]:
        client, confirmations = self._sockets.client(user), asyncio.Queue[Any]()
        for _ in range(1000):
            confirmations.put_nowait(None)
        async with (
            self._feeds.shared(user, client) as feed,
            aclosing(ROUTES[name].handler(Call(user, client, feed, arguments, confirmations))) as answers,
        ):
            yield (json.loads(answer) if isinstance(answer, str) else answer async for answer in answers)

    async def events(self, user: Principal = READER, **arguments: object) -> tuple[list[dict[str, Any]], bool]:
        async with self.call("events", user, **arguments) as answers:
            messages = [message async for message in answers]
        return [event for message in messages for event in message["events"]], messages[-1]["more"]


def check(directory: Path, scenario: Callable[[Pages], Awaitable[None]]) -> None:
    async def run(manager: Any) -> None:
        async with attached(manager) as agent, asyncio.timeout(90):
            spec = web_stack(1)
            spec.services[0].task.container.mounts.add(type=MOUNT_TYPE_VOLUME, source="shop_data", target="/data")
            agent.volumes.append(LocalVolume(name="shop_data", size_bytes=7, is_empty=True))
            await agent.control.ApplyStack(ApplyStackRequest(spec=spec))
            await agent.until(1)
            await scenario(Pages(directory, agent))

    with_manager(directory, run)


async def lines_until(answers: Answers, last: str) -> list[dict[str, Any]]:
    lines: list[dict[str, Any]] = []
    while not lines or lines[-1].get("text") != last:
        lines += (await anext(answers)).get("lines", [])
    return lines


@pytest.mark.slow
def test_logs_are_cut_and_counted(tmp_path: Path) -> None:
    """A line of 10 MB becomes one short line. Of a flood, every line is either sent or counted, in order."""

    async def scenario(pages: Pages) -> None:
        pages.agent.output = [*[[b"x" * 2**20]] * 10, [b"xx\n", b"\xff\r\n"]]
        async with pages.call("logs", stack="shop") as answers:
            huge, _ = await lines_until(answers, "\ufffd")
        assert (huge["text"], huge["cut"]) == ("x" * defaults.WEB_UI_LOG_LINE_BYTES, True)
        assert (huge["service"], huge["slot"]) == ("shop_web", 1)
        pages.agent.output = [[b"flood\n"] * 4000, [b"end\n"]]
        async with pages.call("logs", targets=["shop_web"]) as answers:
            lines = await lines_until(answers, "end")
        assert sum(line.get("skipped", 1) for line in lines) == 4001 > len(lines)
        assert lines == sorted(lines, key=lambda line: line["at"])

    check(tmp_path, scenario)


@pytest.mark.long
def test_volumes_come_from_the_record_first_and_outlast_their_node(tmp_path: Path) -> None:
    """The nodes' answers replace the record. A node that has gone has unreachable copies, and missing logs."""

    async def states(pages: Pages, **arguments: object) -> list[list[tuple[str, str]]]:
        async with pages.call("volumes", **arguments) as answers:
            messages = await anext(answers), await anext(answers)
        assert [message["checked"] for message in messages] == [False, True]
        return [[(copy["name"], copy["state"]) for copy in message["copies"]] for message in messages]

    async def scenario(pages: Pages) -> None:
        while await states(pages) != [[("shop_data", "current")]] * 2:  # until the task has started
            pass
        async with pages.call("volumes.sizes") as answers:
            (copy,) = (await anext(answers))["copies"]
        assert (copy["size"], copy["node"], copy["usedBy"]) == (7, "one", ["shop_web.1"])
        pages.agent.volumes.clear()
        assert await states(pages) == [[("shop_data", "current")], [("shop_data", "missing")]]
        await pages.agent.detach()
        assert (await states(pages, node="one"))[1] == [("shop_data", "unreachable")]
        async with pages.call("logs", stack="shop") as answers:
            await anext(answers)
            assert "logs of node one are" in (await anext(answers))["silent"]["node1"]

    check(tmp_path, scenario)


@pytest.mark.slow
def test_events_are_paged_and_followed(tmp_path: Path) -> None:
    """The newest events come first if asked for, older ones on demand, and a new failure automatically."""

    async def scenario(pages: Pages) -> None:
        async with pages.call("events", level=EVENT_LEVEL_FAILURE, service="shop_web", follow=True) as answers:
            assert await anext(answers) == {"events": [], "more": False}
            await pages.agent.report((next(iter(pages.agent.tasks)), TASK_STATE_FAILED))
            (failure,) = (await anext(answers))["events"]
        assert (failure["level"], failure["service"]) == ("failure", "shop_web")
        everything, has_more = await pages.events(until=failure["at"] + 1)
        assert not has_more
        assert failure in everything
        assert await pages.events(until=failure["at"] + 1, last=2) == (everything[-2:], True)

    check(tmp_path, scenario)


@pytest.mark.slow
def test_a_team_member_sees_nothing_of_other_stacks(tmp_path: Path) -> None:
    """That holds while another user's page shares its listing of volumes."""

    async def scenario(pages: Pages) -> None:
        await pages.agent.control.SetTeam(SetTeamRequest(team={"name": "blog"}))
        for target in ({"stack": "shop"}, {"targets": ["shop_web"]}, {"targets": list(pages.agent.tasks)}):
            async with pages.call("logs", TEAM_MEMBER, **target) as answers:
                await anext(answers)
                with pytest.raises(OrchError) as caught:
                    await anext(answers)
                assert isinstance(caught.value, NotFound | PermissionDenied)
        async with pages.call("volumes") as others, pages.call("volumes", TEAM_MEMBER) as answers:
            await anext(others)
            assert (await anext(others))["copies"]
            assert [(await anext(answers))["copies"] for _ in range(2)] == [[], []]
        async with pages.call("volumes.sizes", TEAM_MEMBER) as answers:
            assert await anext(answers) == {"copies": []}
        while "shop" not in str(await pages.events(level=EVENT_LEVEL_CHANGE)):
            pass
        assert "shop" not in str(await pages.events(TEAM_MEMBER))

    check(tmp_path, scenario)
