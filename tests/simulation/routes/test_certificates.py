"""The leader's certificates for routes, in virtual time. Only the ordering process is replaced."""

import asyncio
from contextlib import nullcontext
from typing import Any

import pytest

from orch_consensus.errors import DatastoreFull
from orch_manager.clock import SystemClock
from orch_manager.observability.object_metrics import ObjectCollector
from orch_manager.route_certificates.orders import Outcome, thumbprint_of
from orch_manager.state.census import Census
from orch_manager.store.schema import copy_of
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.objects_pb2 import (
    CERTIFICATE_SOURCE_ACME,
    CERTIFICATE_SOURCE_LOCAL,
    CERTIFICATE_SOURCE_SECRET,
    Cluster,
    HostCertificate,
    IssuerKeys,
    Service,
)
from orch_proto.types_pb2 import OBJECT_KIND_SERVICE
from orch_rpc import certificates
from orch_rpc.errors import OutOfDate
from support.simulation.certificate_harness import DAY_S, DIRECTORY, HOST, HOUR_S, World, routed, simulated

WRONG_DNS = Outcome(error="the CA could not connect", is_opened=True, is_unvalidated=True)


@simulated("")
async def test_the_local_ca_signs_renews_and_forgets(world: World) -> None:
    """A simulation has no default CA. Without routes, nothing is stored."""
    assert not world.cluster.store.all(IssuerKeys)
    await world.deploy(routed(HOST, "a.test"))
    first, root = world.status(), world.cluster.store.all(Cluster)[0].local_ca_pem
    assert (first.source, first.is_provisional, first.error) == (CERTIFICATE_SOURCE_LOCAL, False, "")
    assert all(certificates.is_issued_by(item.pem, [root]) for item in world.cluster.store.all(HostCertificate))
    await world.change_leader()
    await world.skip(59 * DAY_S)
    assert world.status() == first
    await world.skip(2 * DAY_S)
    assert world.status().not_after_unix_ms > first.not_after_unix_ms
    await world.deploy(routed("a.test"))
    assert world.hosts() == [each.host for each in world.cluster.store.all(Service)[0].certificates] == ["a.test"]
    await world.deploy(routed())
    assert not world.cluster.store.all(Service)[0].certificates
    assert not world.hosts()
    assert not world.orders


@simulated()
async def test_a_provisional_certificate_is_replaced_by_one_order(world: World) -> None:
    await world.deploy(routed(HOST, "a.localhost", "a.test", "a.internal"), wait_s=1)
    assert (world.status().source, world.status().is_provisional) == (CERTIFICATE_SOURCE_LOCAL, True)
    await asyncio.sleep(60)
    assert (world.status().source, world.status().is_provisional) == (CERTIFICATE_SOURCE_ACME, False)
    assert world.status().terms_url == "https://ca.example/terms"
    await world.deploy(routed(HOST, "www.example.com"))
    assert not world.status("www.example.com").terms_url
    assert [order.host for _, order in world.orders] == [HOST, "www.example.com"]


@simulated()
async def test_short_certificates_never_expire_although_leaders_die_during_orders(world: World) -> None:
    """Neither successful nor interrupted renewals count against the limit of failed validations."""
    world.lifetime_s = 120
    await world.deploy(routed(HOST))
    seen = 1
    while len(world.orders) < 13:
        await asyncio.sleep(1)
        assert world.status().source == CERTIFICATE_SOURCE_ACME
        assert world.status().not_after_unix_ms > world.now_ms() + 20_000
        assert not world.status().error
        if seen < (seen := len(world.orders)) and seen % 2 == 0:
            await world.change_leader()
    assert world.orders[1][0] - world.orders[0][0] > 80


@simulated()
async def test_nothing_causes_a_fifth_failed_validation_in_an_hour(world: World) -> None:
    world.failure = WRONG_DNS
    await world.deploy(routed(HOST))
    assert world.status().error == WRONG_DNS.error
    assert round((world.status().next_attempt_unix_ms - world.now_ms()) / 60_000) == 15
    await world.change_leader()
    await asyncio.sleep(30)
    assert len(world.orders) == 1
    for number in range(5):
        await world.deploy(routed(HOST), wait_s=1)
        await world.change_leader()  # during the order
        await world.deploy(routed())
        await world.configure(acme_email=f"admin{number}@example.com")
        await world.deploy(routed(HOST), wait_s=10)
    assert len(world.orders) == 4
    await world.skip(HOUR_S - 600)
    assert len(world.orders) == 4
    assert (world.status().source, bool(world.status().error)) == (CERTIFICATE_SOURCE_LOCAL, True)
    await world.deploy(routed())
    await world.skip(HOUR_S)
    assert not world.hosts()


@pytest.mark.parametrize("removes_stack", [False, True])
def test_a_deploy_retries_at_once_and_hides_the_old_error(*, removes_stack: bool) -> None:
    async def scenario(world: World) -> None:
        world.failure = WRONG_DNS
        await world.deploy(routed(HOST), wait_s=10)
        world.failure = None
        if removes_stack:
            await world.cluster.remove("shop")
            await asyncio.sleep(5)
        await world.deploy(routed(HOST), wait_s=0)
        assert (world.status().is_provisional, world.status().error) == (True, "")
        await asyncio.sleep(4)
        assert world.status().source == CERTIFICATE_SOURCE_ACME

    simulated()(scenario)()


@simulated()
async def test_a_failing_renewal_obeys_the_ca_and_ends_with_the_local_ca(world: World) -> None:
    await world.deploy(routed(HOST))
    world.failure = Outcome(error="the CA's rate limit was reached", retry_after_ms=DAY_S * 1000)
    await world.skip(77.6 * DAY_S)
    assert world.status().error == "the CA's rate limit was reached"
    await world.deploy(routed(HOST))
    await world.skip(DAY_S - 600)
    assert (len(world.orders), world.status().source) == (2, CERTIFICATE_SOURCE_ACME)
    labels, registry = {"host": HOST, "source": "acme"}, world.cluster.manager.metrics.registry
    assert registry.get_sample_value("orch_certificate_orders_total", {"result": "failed"}) == 1
    registry.register(ObjectCollector(world.cluster.store, Census(world.cluster.store), SystemClock()))
    assert registry.get_sample_value("orch_certificate_failing", labels) == 1
    expiry_s = registry.get_sample_value("orch_certificate_expiry_timestamp_seconds", labels)
    assert expiry_s == world.status().not_after_unix_ms / 1000
    await world.skip(12 * DAY_S)
    assert (world.status().source, world.status().is_provisional) == (CERTIFICATE_SOURCE_LOCAL, True)
    assert world.status().not_after_unix_ms > world.now_ms()


@simulated()
async def test_the_ca_can_ask_for_an_early_renewal(world: World) -> None:
    await world.deploy(routed(HOST))
    world.suggested_unix_ms = world.now_ms() + DAY_S * 1000
    await world.skip(7 * HOUR_S)
    assert (len(world.orders), world.status().next_attempt_unix_ms) == (1, world.suggested_unix_ms)
    await world.skip(DAY_S)
    assert len(world.orders) == 2


@simulated()
async def test_a_certificate_outlives_its_route_but_not_its_directory(world: World) -> None:
    await world.deploy(routed(HOST))
    expiry_ms = world.status().not_after_unix_ms
    await world.cluster.remove("shop")
    await world.skip(DAY_S)
    await world.deploy(routed(HOST, name="other"))
    await world.configure(acme_directory="off")
    await asyncio.sleep(1)
    assert (world.status().source, world.status().is_provisional) == (CERTIFICATE_SOURCE_LOCAL, False)
    await world.configure(acme_directory=DIRECTORY)
    await asyncio.sleep(10)
    assert (len(world.orders), world.status().not_after_unix_ms) == (1, expiry_ms)
    await world.configure(acme_directory=f"{DIRECTORY}2")
    await asyncio.sleep(1)
    assert world.status().source == CERTIFICATE_SOURCE_ACME
    await asyncio.sleep(10)
    assert [order.directory for _, order in world.orders] == [DIRECTORY, f"{DIRECTORY}2"]
    await world.cluster.remove("other")
    await world.skip(90 * DAY_S)
    assert not world.hosts()


def test_orders_and_kept_certificates_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """One owner cannot use up the cluster's orders, whatever its stacks are called."""
    monkeypatch.setattr(defaults, "ACME_NEW_ORDERS", 6)
    monkeypatch.setattr(defaults, "ACME_KEPT_CERTIFICATES", 2)

    async def scenario(world: World) -> None:
        await world.deploy(routed(*(f"a{number}.example.com" for number in range(9)), name="shop-a"), wait_s=2)
        assert len(world.orders) == defaults.ACME_ORDERS_AT_ONCE
        await asyncio.sleep(10)
        await world.cluster.remove("shop-a")
        await world.change_leader()
        await world.deploy(routed(HOST, name="shop-b"))
        await world.deploy(routed("blog.example.com", name="blog"))
        assert (len(world.orders), len(world.hosts())) == (7, 4)
        assert "limit of 6 new orders" in world.status().error
        await world.skip(3 * HOUR_S)
        assert (world.status().source, world.status().error) == (CERTIFICATE_SOURCE_ACME, "")
        assert len(world.cluster.store.all(IssuerKeys)[0].new_orders) == 1

    simulated()(scenario)()


@simulated()
async def test_an_own_certificate_is_copied_and_goes_with_its_route(world: World) -> None:
    key, spec = certificates.new_key(), routed("*.example.com")
    dates = {"lifetime_ms": DAY_S * 1000, "now_unix_ms": world.now_ms()}
    chain = world.root.issue_route(certificates.new_request(key), "*.example.com", **dates)
    spec.secrets.add(data=key + chain).annotations.name = spec.services[0].endpoint.routes[0].certificate = "shop_pem"
    await world.deploy(spec)
    assert world.status("*.example.com").source == CERTIFICATE_SOURCE_SECRET
    assert [item.pem for item in world.cluster.store.all(HostCertificate)] == [chain + key]
    await world.deploy(routed())
    assert not world.hosts()
    assert not world.orders


@simulated()
async def test_a_full_datastore_causes_no_order_and_loses_no_certificate(world: World) -> None:
    await world.deploy(routed(HOST), wait_s=1)
    datastore = world.cluster.datastore
    assert datastore is not None
    for skipped_s, orders in ((0, 1), (61 * DAY_S, 2)):
        datastore.problem = DatastoreFull("etcd is full", "")
        await world.skip(skipped_s)
        assert len(world.orders) == 1
        datastore.problem = None
        await asyncio.sleep(10)
        assert (len(world.orders), world.status().source) == (orders, CERTIFICATE_SOURCE_ACME)


@simulated()
async def test_events_tell_the_story_and_updates_keep_the_status(world: World) -> None:
    world.failure = WRONG_DNS
    await world.deploy(routed(HOST))
    await world.skip(900)
    world.failure = None
    await world.skip(1800)
    await world.skip(0)
    changed = routed(HOST)
    changed.services[0].task.container.image = "web:2"
    await world.deploy(changed)
    assert world.status().source == CERTIFICATE_SOURCE_ACME

    async def actions() -> list[str]:
        events = world.cluster.manager.control.events.events(control.EventsRequest(since_unix_ms=1))
        return [event.action async for event in events if event.action.startswith(("certificate", "terms"))]

    assert await actions() == ["certificate failed", "certificate failed", "terms accepted", "certificate issued"]
    await world.skip(61 * DAY_S)
    assert (await actions())[-1] == "certificate renewed"


@simulated()
async def test_an_order_starts_although_its_batch_began_earlier(world: World) -> None:
    """A transaction has the time of its batch, which may have been running when the transaction was queued."""
    world.cluster.store._clock_unix_ms = lambda: world.now_ms() - 5
    await world.deploy(routed(HOST))
    assert (len(world.orders), world.status().source) == (1, CERTIFICATE_SOURCE_ACME)


@simulated()
async def test_a_certificate_is_kept_although_the_clock_steps_back_during_its_order(world: World) -> None:
    await world.deploy(routed(HOST), wait_s=1)
    world.cluster.manager._clock.offset_ms -= 60_000  # type: ignore[attr-defined]
    await world.deploy(routed(HOST, "a.test"))
    assert (len(world.orders), world.status().source) == (1, CERTIFICATE_SOURCE_ACME)


@pytest.mark.parametrize("is_scaled", [False, True])
def test_a_certificate_that_arrives_during_an_update_is_no_conflict(*, is_scaled: bool) -> None:
    """With many hosts, certificates arrive faster than a registry answers, so repeating the update would not help."""

    async def scenario(world: World) -> None:
        await world.deploy(routed(HOST), wait_s=1)
        api, web = world.cluster.manager.control.objects, copy_of(world.cluster.store.all(Service)[0])
        prepare = api._prepare_update

        async def slowly(*arguments: Any) -> Any:
            await asyncio.sleep(5)
            if is_scaled:
                await api.scale(control.ScaleServicesRequest(scales=[control.ServiceScale(service=web.id, replicas=1)]))
            return await prepare(*arguments)

        api._prepare_update = slowly  # type: ignore[method-assign, assignment]
        web.spec.annotations.labels["team"] = "shop"
        request = control.UpdateRequest(kind=OBJECT_KIND_SERVICE, id=web.id, spec=control.Spec(service=web.spec))
        request.version_index = web.meta.version_index
        with pytest.raises(OutOfDate) if is_scaled else nullcontext():
            await api.update(request)
        assert world.status().source == CERTIFICATE_SOURCE_ACME

    simulated()(scenario)()


@simulated()
async def test_one_stacks_slow_orders_do_not_hold_up_another(world: World) -> None:
    """Its names may point at a server that keeps the CA waiting."""
    await world.deploy(routed(*(f"h{number}.example.org" for number in range(40)), name="evil"), wait_s=1)
    await world.deploy(routed(HOST), wait_s=8)
    assert world.status().source == CERTIFICATE_SOURCE_ACME


@simulated()
async def test_a_closed_account_is_replaced(world: World) -> None:
    """The CA never reopens an account, and no command replaces its key."""
    world.failure = Outcome(error="the CA refused", is_account_closed=True)
    await world.deploy(routed(HOST, "b.example.com"))
    world.failure = None
    await asyncio.sleep(30)
    old, new = dict.fromkeys(order.account_key_pem for _, order in world.orders)
    assert (
        world.cluster.store.all(Cluster)[0].acme_thumbprint
        == thumbprint_of(new.encode())
        != thumbprint_of(old.encode())
    )
    assert world.status().source == CERTIFICATE_SOURCE_ACME
