"""A real manager's budget for the requests and unread answers of its callers."""

import asyncio
import secrets
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
import pytest

from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.types_pb2 import OBJECT_KIND_CONFIG, OBJECT_KIND_NODE
from orch_rpc.callers import UserRole, act_as
from orch_rpc.channels import unix_channel
from orch_rpc.tls import manager_channel
from support.rpc.real_manager import RealManager, with_manager

pytestmark = pytest.mark.slow

LIST = "/orch.v1.Control/List"
CONFIGS = control.ListRequest(kind=OBJECT_KIND_CONFIG)
#: With this window, a client's gRPC library accepts almost nothing that the client has not read.
SMALL_WINDOW = (("grpc.http2.lookahead_bytes", 1024),)
#: What the manager may grow by beyond its budget: an answer in the making, and the open calls themselves.
MARGIN_BYTES = 48 * defaults.MIB


async def add_configs(manager: RealManager) -> None:
    """Stores 2 MiB of configs."""
    async with manager.as_local() as (_, api):
        for number in range(4):
            spec = control.Spec(config={"annotations": {"name": f"c{number}"}, "data": secrets.token_bytes(1 << 19)})
            await api.Create(control.CreateRequest(spec=spec))


async def leave_lists_unread(channel: grpc.aio.Channel, count: int, metadata: Any = None) -> list[str]:
    """Starts lists without reading them, and returns the errors of those that were refused once most have been."""
    calls = [channel.unary_stream(LIST)(CONFIGS.SerializeToString(), metadata=metadata) for _ in range(count)]
    # Calls end when they are collected, so the channel has to keep them.
    vars(channel).setdefault("unread", []).extend(calls)
    refusals = asyncio.as_completed([call.details() for call in calls])
    return [await next(refusals) for _ in range(count - 20)]


async def eventually_lists_configs(api: Any) -> None:
    while True:
        try:
            assert len((await api.List(CONFIGS)).objects) == 4
        except grpc.aio.AioRpcError:
            await asyncio.sleep(0.05)
        else:
            return


@pytest.mark.parametrize("route", ["certificate", "gateway"])
def test_unread_answers_use_only_their_callers_budget(tmp_path: Path, route: str) -> None:
    """A caller's further answers are refused, others are served, and closing the calls frees the budget."""

    async def scenario(manager: RealManager) -> None:
        await add_configs(manager)
        careless, other = await manager.add_user("careless", "read"), await manager.add_user("other", "read")
        before_bytes = manager.peak_memory_bytes()
        metadata = act_as("careless", UserRole.READ) if route == "gateway" else None
        async with (
            unix_channel(manager.socket, SMALL_WINDOW)
            if route == "gateway"
            else manager_channel(manager.address, careless, SMALL_WINDOW)
        ) as channel:
            for refusal in await leave_lists_unread(channel, 200, metadata):
                assert "user careless (read): requests and unread answers are limited to 64 MiB" in refusal
            assert manager.peak_memory_bytes() - before_bytes < defaults.CALL_BYTES_PER_CERTIFICATE + MARGIN_BYTES
            assert (
                await ControlStub(channel).List(control.ListRequest(kind=OBJECT_KIND_NODE), metadata=metadata)
            ).objects
            for connection in (manager.as_identity(other), manager.as_local()):
                async with connection as (_, api):
                    assert len((await api.List(CONFIGS)).objects) == 4
        async with manager.as_identity(careless) as (_, api):
            await eventually_lists_configs(api)

    with_manager(tmp_path, scenario)


def test_administrators_keep_a_reserve(tmp_path: Path) -> None:
    """Many careless readers share one total, which leaves room for an administrator's parallel calls."""

    async def scenario(manager: RealManager) -> None:
        await add_configs(manager)
        admin = await manager.add_user("admin", "admin")
        before_bytes = manager.peak_memory_bytes()
        async with AsyncExitStack() as stack:
            for number in range(8):
                reader = await manager.add_user(f"reader{number}", "read")
                channel = await stack.enter_async_context(manager_channel(manager.address, reader, SMALL_WINDOW))
                refusals = await leave_lists_unread(channel, 40)
            assert all(
                "for its clients: requests and unread answers are limited to 192 MiB" in each for each in refusals
            )
            assert manager.peak_memory_bytes() - before_bytes < defaults.CALL_BYTES + MARGIN_BYTES
            async with manager.as_identity(admin) as (_, api):
                answers = await asyncio.gather(*(api.List(CONFIGS) for _ in range(4)))
            assert [len(answer.objects) for answer in answers] == [4] * 4

    with_manager(tmp_path, scenario)


def test_stalled_streams_beyond_the_budget_end_with_the_reason(tmp_path: Path) -> None:
    """A client that reads again gets what was already sent, and then the error. The other streams continue."""

    async def read_snapshot(call: Any) -> str:
        try:
            while (await call.read()).action != control.WATCH_ACTION_SNAPSHOT_END:
                pass
        except grpc.aio.AioRpcError as error:
            return str(error.details())
        return "complete"

    async def scenario(manager: RealManager) -> None:
        await add_configs(manager)
        reader = await manager.add_user("reader", "read")
        async with manager_channel(manager.address, reader, SMALL_WINDOW) as channel:
            api = ControlStub(channel)
            calls = [api.Watch(control.WatchRequest(kinds=[OBJECT_KIND_CONFIG])) for _ in range(30)]
            # The messages alone fit into the budget, so a refusal shows that the stalled streams have been counted.
            with pytest.raises(grpc.aio.AioRpcError, match="limited to 64 MiB"):  # noqa: PT012
                while True:
                    await api.List(CONFIGS)
            outcomes = [await read_snapshot(call) for call in calls]
        assert "complete" in outcomes
        assert any("limited to 64 MiB" in outcome for outcome in outcomes)
        assert all(outcome == "complete" or "limited to 64 MiB" in outcome for outcome in outcomes)

    with_manager(tmp_path, scenario)


def test_requests_that_wait_to_be_read_count_against_the_budget(tmp_path: Path) -> None:
    """Behind slow uploads, only as many requests wait as the budget allows. A burst of small requests is all served."""
    nodes = control.ListRequest(kind=OBJECT_KIND_NODE)

    async def scenario(manager: RealManager) -> None:
        reader = await manager.add_user("reader", "read")
        async with manager_channel(manager.address, reader) as channel:
            api = ControlStub(channel)
            assert all(answer.objects for answer in await asyncio.gather(*(api.List(nodes) for _ in range(800))))

            slow_uploads = [channel.stream_stream(LIST)() for _ in range(defaults.UPLOADS_PER_CERTIFICATE)]
            await asyncio.gather(*(upload.wait_for_connection() for upload in slow_uploads))
            outcomes = asyncio.as_completed([api.List(nodes).details() for _ in range(100)], timeout=10)
            assert "limited to 64 MiB" in await next(outcomes)
            for upload in slow_uploads:
                upload.cancel()
            assert "" in [await outcome for outcome in outcomes]

    with_manager(tmp_path, scenario)
