"""Managers stream the status of the services that a client waits for."""

import asyncio
from collections.abc import AsyncIterator
from itertools import pairwise
from types import SimpleNamespace
from typing import Any

import pytest

import orch
from orch._convergence.wait import last_progress
from orch_manager.state import task_states
from orch_proto.control_pb2 import ClusterStatusRequest, ServiceStatusReport, ServiceStatusRequest
from orch_proto.objects_pb2 import ROLLOUT_PHASE_SUCCEEDED
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL, Caller, CallerKind, UserRole
from orch_rpc.errors import NotFound, Unavailable
from support.simulation.client_harness import (
    client,
    virtual_clocks,  # noqa: F401 -- a fixture
)
from support.simulation.shop_harness import V2, Cluster, deployed, shop
from support.simulation.virtual_time import run

OUTSIDER = Caller(CallerKind.USER, "erin", user_role=UserRole.DEPLOY, team="blog")


async def reports(cluster: Cluster, caller: Caller = LOCAL, **fields: Any) -> list[ServiceStatusReport]:
    calling_as(caller, "Control/WatchServiceStatus")
    request = ServiceStatusRequest(since_unix_ms=cluster.store.clock_unix_ms(), **fields)
    stream = cluster.manager.control.WatchServiceStatus(request, SimpleNamespace(invocation_metadata=tuple))
    return [report async for report in stream]


def test_only_changes_are_sent_and_only_the_last_report_has_an_outcome() -> None:
    """An update takes a few reports. Asking again takes one, and writes nothing."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            await cluster.apply(shop(V2))
            *earlier, last = await reports(cluster, services=["shop_web"])
            assert not any(report.outcome for report in earlier)
            assert all(one != other for one, other in pairwise(earlier))
            assert last.outcome == ServiceStatusReport.OUTCOME_CONVERGED
            await asyncio.sleep(30)
            index = cluster.store.index
            (again,) = await reports(cluster, services=["shop_web"])
            (web,) = again.services
            assert (web.phase, dict(web.slots), cluster.store.index) == (ROLLOUT_PHASE_SUCCEEDED, {"healthy": 3}, index)

    run(scenario())


def test_a_team_learns_nothing_about_other_services() -> None:
    """Another owner's service looks like one that does not exist, however the request refers to it."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            (named,) = await reports(cluster, OUTSIDER, services=["shop_web"])
            assert [(each.reason, each.running) for each in named.services] == [("it has been removed", 0)]
            for fields in ({"removed_ids": [cluster.web.id, cluster.web.stack_id]}, {"drained_node_ids": ["node0"]}):
                (report,) = await reports(cluster, OUTSIDER, **fields)
                assert not report.services

    run(scenario())


def test_a_team_sees_only_its_own_problems() -> None:
    """Another owner's stack looks like one that does not exist."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:

            async def status(caller: Caller, stack: str = "") -> str:
                calling_as(caller, "Control/ClusterStatus")
                context = SimpleNamespace(invocation_metadata=tuple)
                return str(await cluster.manager.control.ClusterStatus(ClusterStatusRequest(stack=stack), context))

            impossible = shop(V2)
            impossible.services[0].task.placement.constraints.append("node.labels.missing==1")
            await cluster.apply(impossible)
            await asyncio.sleep(120)
            assert "shop_web" in await status(LOCAL, "shop")
            assert "shop" not in await status(OUTSIDER)
            with pytest.raises(NotFound):
                await status(OUTSIDER, "shop")

    run(scenario())


def test_a_manager_without_a_quorum_reports_no_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    """What it knows may be out of date, so the client must ask another manager."""

    async def no_quorum() -> None:
        raise Unavailable("cannot read", "there is no quorum")

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            await cluster.apply(shop(V2))
            waiting = asyncio.create_task(reports(cluster, services=["shop_web"]))
            await asyncio.sleep(0.5)
            monkeypatch.setattr(cluster.store, "read_barrier", no_quorum)
            with pytest.raises(Unavailable):
                await waiting

    run(scenario())


def test_a_wait_goes_on_after_its_stream_breaks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The client asks again, and still learns of a crash from before the break."""

    async def scenario() -> None:
        async with deployed(shop()) as cluster:
            control = cluster.manager.control
            watch = control.WatchServiceStatus

            async def breaking(request: Any, context: Any) -> AsyncIterator[ServiceStatusReport]:
                monkeypatch.setattr(control, "WatchServiceStatus", watch)
                yield ServiceStatusReport()
                cluster.agents[0].end_programs(task_states.FAILED)
                await asyncio.sleep(1)
                raise Unavailable("the wait was interrupted", "the manager is stopping")

            monkeypatch.setattr(control, "WatchServiceStatus", breaking)
            last = await last_progress(client(cluster).services.wait("shop_web"))
            assert (last.outcome, last.services[0].crashes) == (orch.Outcome.CONVERGED, 1)

    run(scenario())
