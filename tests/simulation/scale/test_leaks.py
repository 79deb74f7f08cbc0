"""The leader's long-lived protobuf messages stay small, although a message never frees its old values."""

import mmap
from itertools import pairwise
from statistics import median

import pytest

from orch_manager.notifications.delivery import SendResult
from orch_proto import defaults
from orch_proto.dispatcher_pb2 import RouteCounts, TrafficReport
from orch_proto.objects_pb2 import Notification
from orch_support.memory import _resident_pages
from support.process_state import in_child
from support.simulation.idle_harness import HOST, Routed, simulate
from support.simulation.notification_harness import BAD, outside_of_cluster
from support.simulation.virtual_time import run

pytestmark = [pytest.mark.slow, pytest.mark.guarantee("nothing grows with time")]


@in_child
def test_traffic_of_many_revisions() -> None:
    """A node may report more revisions than the leader keeps."""

    async def scenario(cluster: Routed) -> None:
        counts = [RouteCounts(service_id=cluster.web.id, host=HOST, spec_version=n, requests=1) for n in range(2, 101)]
        pages = []
        for _ in range(1200):
            cluster.manager.registry.traffic.record("node1", TrafficReport(counts=counts))
            pages.append(_resident_pages())
        assert sorted((await cluster.traffic())[0].revisions) == [97, 98, 99, 100]
        # The allocator grows in a few large steps, whereas a leak of 5 kB for each report would show in every interval.
        growth_pages = median(after - before for before, after in pairwise(pages[::100]))
        assert growth_pages * mmap.PAGESIZE < defaults.MIB / 4

    simulate(scenario)


@in_child
def test_results_of_deliveries() -> None:
    """Each attempt replaces the result of the last one."""

    async def refuse(_action: str, _url: str, _message: Notification) -> SendResult:
        return SendResult("no" * 5000)

    async def scenario() -> None:
        async with outside_of_cluster() as outside:
            receiver, notifier = await outside.add(BAD), outside.cluster.manager.notifier
            notifier.run_sender = refuse
            pages = []
            for _ in range(600):
                await notifier.test(receiver, "ann")
                pages.append(_resident_pages())
            assert outside.listed()[0].last_delivery.error
            assert (pages[-1] - pages[50]) * mmap.PAGESIZE < defaults.MIB

    run(scenario())
