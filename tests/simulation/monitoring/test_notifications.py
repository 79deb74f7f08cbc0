"""The leader's notifications, in virtual time. Only the sending process is replaced."""

import asyncio

import pytest

from orch_consensus.errors import DatastoreFull
from orch_manager.volumes.backups.target import _set_pause
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import Notifications
from orch_proto.types_pb2 import OBJECT_KIND_NOTIFICATIONS
from orch_rpc.errors import AlreadyExists, InvalidArgument, NotFound
from orch_rpc.method_access import method_named
from support.simulation.notification_harness import BAD, GOOD, outside_of_cluster
from support.simulation.virtual_time import run


@pytest.mark.parametrize("changes_leader", [pytest.param(False, marks=pytest.mark.slow), True])
@pytest.mark.slow
def test_a_power_cut_and_the_return_are_two_messages(*, changes_leader: bool) -> None:
    async def scenario() -> None:
        async with outside_of_cluster() as outside:
            await outside.add(GOOD)
            await outside.power(on=False, for_s=62)
            assert outside.types() == ["failure"]
            if changes_leader:
                await outside.change_leader()
            await outside.power(on=False, for_s=60 if changes_leader else 400)
            await outside.power(on=True, for_s=30)
            if changes_leader:
                await outside.change_leader()
            await asyncio.sleep(100)
            assert outside.types() == ["failure", "success"]
            index = outside.cluster.store.index
            await asyncio.sleep(60 if changes_leader else 400)
            assert (len(outside.types()), outside.cluster.store.index) == (2, index)

    run(scenario())


@pytest.mark.slow
def test_a_receiver_that_is_down_delays_no_other_and_gets_its_messages_from_the_next_leader() -> None:
    async def scenario() -> None:
        async with outside_of_cluster() as outside:
            outside.down.add(BAD)
            await outside.add(BAD)
            await outside.add(GOOD)
            await outside.power(on=False, for_s=62)
            assert outside.types() == ["failure"]
            await outside.power(on=True, for_s=100)
            assert [(bool(each.last_delivery.error), each.queued) for each in outside.listed()] == [
                (True, 2),
                (False, 0),
            ]
            await outside.change_leader()
            outside.down.clear()
            await asyncio.sleep(10)
            assert outside.types(BAD) == outside.types(GOOD) == ["failure", "success"]

    run(scenario())


@pytest.mark.slow
def test_a_power_cut_reaches_only_the_stacks_that_it_hurts() -> None:
    async def scenario() -> None:
        async with outside_of_cluster() as outside:
            api = outside.cluster.manager.control.receivers
            await api.add(control.AddReceiverRequest(url=GOOD, stacks=["shop"]))
            await api.add(control.AddReceiverRequest(url=BAD, stacks=["blog"]))
            with pytest.raises(AlreadyExists):
                await outside.add(GOOD)
            await outside.power(on=False, for_s=90)
            assert "has been down" in outside.received[GOOD][0].body
            await outside.change_leader()
            await outside.power(on=True, for_s=130)
            assert (outside.types()[1:], outside.types(BAD)) == (["success"], [])

    run(scenario())


@pytest.mark.slow
@pytest.mark.parametrize(("refused_text", "types"), [("Cause:", ["failure", "success"]), ("[orch", ["success"])])
def test_a_refused_message_does_not_block_the_next(refused_text: str, types: list[str]) -> None:
    """If the provider refuses the details, it gets the title. If it refuses that too, the message is dropped."""

    async def scenario() -> None:
        async with outside_of_cluster() as outside:
            await outside.add(GOOD)
            outside.refuses = lambda message: message.type == "failure" and refused_text in message.title + message.body
            await outside.power(on=False, for_s=62)
            await outside.power(on=True, for_s=100)
            assert outside.types() == types
            assert not outside.listed()[0].queued

    run(scenario())


@pytest.mark.slow
def test_retries_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("orch_proto.defaults.NOTIFY_RETRY_MS", 60_000)

    async def scenario() -> None:
        async with outside_of_cluster() as outside:
            outside.down.add(BAD)
            await outside.add(BAD)
            await outside.power(on=False, for_s=130)
            assert not outside.cluster.store.all(Notifications)[0].record.outbox
            labels = {"destination": "webhook", "result": "dropped"}
            assert outside.cluster.manager.metrics.registry.get_sample_value("orch_notifications_total", labels) == 1

    run(scenario())


@pytest.mark.slow
def test_a_full_datastore_stops_the_heartbeats_but_no_message() -> None:
    async def scenario() -> None:
        async with outside_of_cluster() as outside:
            await outside.add(GOOD)
            await outside.add(BAD, heartbeat=True)
            await asyncio.sleep(170)
            await outside.power(on=False, for_s=30)
            assert len(outside.types(BAD)) == 4
            assert outside.cluster.datastore is not None
            outside.cluster.datastore.problem = DatastoreFull("etcd is full", "")
            await asyncio.sleep(150)
            assert (outside.types(), len(outside.types(BAD))) == (["failure"], 4)
            outside.cluster.datastore.problem = None
            await asyncio.sleep(10)
            await outside.change_leader()
            await asyncio.sleep(100)
            assert outside.types() == ["failure"]
            assert len(outside.types(BAD)) > 4

    run(scenario())


def test_urls_are_masked_and_no_call_returns_them() -> None:
    masks = {
        GOOD: "https://good.example/***",
        "http://ann:secret@10.0.0.1:81/?secret": "http://10.0.0.1/***",
        "https://secret.m.relay.example": "https://***.relay.example/***",
        "ntfy://secret": "ntfy://***",
        "tgram://123:secret/4": "tgram://***",
        "mailtos://ann:secret@example.com?to=ops@example.com": "mailtos://example.com/***",
        "mailtos://secret:12/3@example.com": "mailtos://***",
    }

    async def scenario() -> None:
        async with outside_of_cluster() as outside:
            api = outside.cluster.manager.control.receivers
            for url, masked in (*masks.items(), *masks.items()):
                assert (await outside.add(url)).masked_url == masked
            assert [each.name for each in outside.listed()][:4] == ["webhook", "webhook-2", "webhook-3", "ntfy"]
            said = [str(outside.listed()), str(await api.test(GOOD))]
            for refused in (
                outside.add("secret"),
                outside.add("https://a:secret/"),
                outside.add("https:///secret"),
                outside.add("ntfy://secret", heartbeat=True),
                outside.add(BAD, GOOD),
                outside.add(BAD, "ntfy"),
                outside.add(GOOD, "other"),
                api.remove(BAD),
                outside.cluster.manager.control.List(
                    control.ListRequest(kind=OBJECT_KIND_NOTIFICATIONS, stale=True), None
                ),
            ):
                with pytest.raises((InvalidArgument, AlreadyExists, NotFound)) as caught:
                    await refused
                said.append(str(caught.value))
            said.append(str(method_named("Control/AddReceiver").describe(control.AddReceiverRequest(url=GOOD))))
            said.append(str(method_named("Control/RemoveReceiver").describe(control.ReceiverRequest(name=GOOD))))
            assert "secret" not in "".join(said)
            kinds = {
                event.kind async for event in outside.cluster.manager.control.events.events(control.EventsRequest())
            }
            assert kinds
            assert OBJECT_KIND_NOTIFICATIONS not in kinds
            for url in masks:
                await api.remove(url)
            assert not outside.cluster.store.all(Notifications)

    run(scenario())


@pytest.mark.slow
def test_a_rehearsal_does_not_pass_for_production() -> None:
    """Until backups are resumed, its messages are marked and it sends no heartbeats."""

    async def scenario() -> None:
        async with outside_of_cluster() as outside:
            await outside.cluster.store.update(lambda each: _set_pause(each, 1), reason="restore")
            await outside.add(GOOD)
            await outside.add(BAD, heartbeat=True)
            await asyncio.sleep(62)
            assert not outside.types(BAD)
            await outside.cluster.manager.control.backups.target.resume(force=False)
            await asyncio.sleep(100)
            assert [each.title.startswith("[restored copy]") for each in outside.received[GOOD]] == [True, False]
            assert outside.types(BAD)

    run(scenario())
