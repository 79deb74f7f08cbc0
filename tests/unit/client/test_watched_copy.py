"""A watched copy, and the waits that use one, outlast a lost connection."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from orch import Cancelled, ClusterHandle, Unavailable
from orch._connection import reconnect
from orch._containers.container import watch_container
from orch._convergence.removal import wait_until_gone
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Object, Service, Task
from support.simulation.virtual_time import run

LOST = Unavailable("lost contact", "the connection was closed")
END = control.WatchEvent(action=control.WATCH_ACTION_SNAPSHOT_END)
WEB = Object(service=Service(id="web", spec={"standalone_state": types.TASK_STATE_RUNNING}))
DB = Object(service=Service(id="db"))
WEB_REMOVED = control.WatchEvent(action=control.WATCH_ACTION_REMOVED, object=WEB)
AWAITED = [control.ObjectChange(kind=types.OBJECT_KIND_SERVICE, id="web", name="shop_web")]


def snapshot(*objects: Object) -> control.WatchEvent:
    return control.WatchEvent(action=control.WATCH_ACTION_SNAPSHOT, objects=objects)


def task(state: int, **container: int) -> Object:
    return Object(task=Task(id="run", service_id="web", status={"state": state, "container": container}))


def connection(*streams: list[Any]) -> Any:
    """Answers each watch with the next list of events, errors and pauses in seconds."""
    remaining = iter(streams)

    async def watch(_request: object) -> AsyncIterator[control.WatchEvent]:
        for step in next(remaining, [LOST]):
            if isinstance(step, BaseException):
                raise step
            if isinstance(step, float):
                await asyncio.sleep(step)
            else:
                yield step
        await asyncio.Event().wait()

    return SimpleNamespace(control=SimpleNamespace(Watch=watch), on_notice=print)


def test_a_reload_reports_missed_removals_and_never_half_a_snapshot(monkeypatch: pytest.MonkeyPatch) -> None:
    """The cluster's copy keeps its objects during an outage, however long that lasts."""
    monkeypatch.setattr(reconnect, "RECONNECT_S", 0)
    cluster = ClusterHandle(connection([snapshot(WEB, DB), END, LOST], [snapshot(WEB), LOST], [snapshot(DB), END]))

    async def scenario() -> None:
        async with cluster.watched_copy("service") as copy:
            await copy.load()
            for _ in range(2):
                assert await copy.next_changes() == []
                assert (set(copy.objects["service"]), copy.is_live) == ({"web", "db"}, False)
            assert await copy.next_changes() == [("service", WEB.service, True), ("service", DB.service, False)]
            assert (set(copy.objects["service"]), copy.outage) == ({"db"}, None)

    run(scenario())


def test_a_removal_ends_with_its_last_object() -> None:
    """It does not poll, looks once even without any time left, and never takes an outage for a result."""

    async def scenario() -> None:
        async with asyncio.timeout(0.015):  # virtual time
            assert await wait_until_gone(connection([snapshot(WEB), END, 0.01, WEB_REMOVED]), AWAITED, 5) == []
        assert await wait_until_gone(connection([snapshot(WEB), END, LOST], [END]), AWAITED, 5) == []
        assert await wait_until_gone(connection([0.5, END]), AWAITED, 0) == []
        assert await wait_until_gone(connection([0.5, snapshot(WEB), END]), AWAITED, 0) == ["shop_web"]
        for first in ([LOST], [1000.0], [snapshot(WEB), END, LOST]):
            with pytest.raises(Unavailable):
                await wait_until_gone(connection(first), AWAITED, 5)

    run(scenario())


def test_a_container_reports_its_true_exit_code_after_an_outage_or_none() -> None:
    """A container that `--rm` has removed during the outage does not pass for a success."""

    async def exit_code(*after: Object) -> int:
        before = [snapshot(WEB, task(types.TASK_STATE_RUNNING)), END, LOST]
        async with watch_container(connection(before, [snapshot(*after), END]), "web") as container:
            return await container.wait()

    assert run(exit_code(WEB, task(types.TASK_STATE_FAILED, exit_code=3))) == 3
    with pytest.raises(Unavailable, match="exit code is unknown"):
        run(exit_code())


def test_an_exit_code_from_before_an_outage_is_kept() -> None:
    """If only the removal of a `--rm` container is missed, its exit code is still known."""
    web = Object(service=WEB.service)
    web.service.spec.task.standalone.auto_remove = True

    async def exit_code() -> int:
        before = [snapshot(web, task(types.TASK_STATE_FAILED, exit_code=3)), END, LOST]
        async with watch_container(connection(before, [END]), "web") as container:
            return await container.wait("removed")

    assert run(exit_code()) == 3


def test_a_closed_channel_ends_the_wait() -> None:
    """The reader gets a cancellation from gRPC then, which must not leave the copy's user waiting for ever."""
    cluster = ClusterHandle(connection([END, asyncio.CancelledError()]))

    async def scenario() -> None:
        async with cluster.watched_copy("service") as copy, asyncio.timeout(5):
            await copy.load()
            await copy.next_changes()

    with pytest.raises(Cancelled):
        run(scenario())
