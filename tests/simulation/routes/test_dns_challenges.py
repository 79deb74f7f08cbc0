"""Orders through DNS-01, in virtual time. Only the ordering process is replaced."""

import asyncio

import pytest

from orch_manager.route_certificates.orders import DnsAction, DnsResult, DnsStep, Order, Outcome
from orch_manager.state.dns_zones import issuer_keys
from orch_proto import control_pb2 as control
from orch_proto import defaults
from orch_proto.objects_pb2 import CERTIFICATE_SOURCE_ACME, CERTIFICATE_SOURCE_LOCAL
from orch_rpc.errors import FailedPrecondition
from support.simulation.certificate_harness import DAY_S, World, routed, simulated

WILDCARD = "*.shop.example.com"


class Provider:
    """It ignores changes that come with the token ``ignored``, and refuses those with ``wrong``."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.records: set[tuple[str, str]] = set()
        self.aliases: dict[str, str] = {}
        self.written: list[tuple[str, str]] = []
        self.lag = DnsResult("it has not appeared")
        #: The zone whose name servers take a minute for each answer.
        self.hanging = ""
        self.attach()

    def attach(self) -> None:
        orders = self.world.cluster.manager.issuer.dns
        orders.run_order, orders.run_step = self.order, self.step

    async def order(self, order: Order) -> Outcome:
        if order.opened or order.check_pem:
            return await self.world.serve(order)
        return Outcome(is_opened=True, txt_value=f"{order.host} {self.world.now_ms()}", opened="{}")

    async def step(self, step: DnsStep) -> DnsResult:
        await asyncio.sleep(0.1)
        record, token = (step.name, step.value), step.options.get("auth_token")
        if token == "wrong" and step.action != DnsAction.SIGN_IN:
            return DnsResult("refused")
        if step.action == DnsAction.CREATE and token != "ignored":
            self.records.add(record)
            self.written.append((step.zone, step.name))
        elif step.action == DnsAction.DELETE:
            self.records.discard(record)
        elif step.action == DnsAction.CONFIRM and record not in self.records:
            await asyncio.sleep(60 if step.zone == self.hanging else 0)
            return self.lag
        return DnsResult(alias=self.aliases.get(step.name, ""))

    async def set(self, zone: str = "example.com", token: str = "right") -> None:
        request = control.SetDnsZoneRequest(name=zone, provider="ddns", options={"auth_token": token})
        await self.world.cluster.manager.control.SetDnsZone(request, None)


@simulated()
async def test_a_wildcard_needs_the_local_ca_or_a_zone_and_the_longest_wins(world: World) -> None:
    provider = Provider(world)
    await provider.set("hop.example.com")
    with pytest.raises(FailedPrecondition, match=r"orch dns-zone create shop\.example\.com"):
        await world.deploy(routed(WILDCARD))
    await provider.set()
    await provider.set("shop.example.com")
    await world.deploy(routed(WILDCARD, "*.shop.test"), wait_s=12)
    assert world.status(WILDCARD).source == CERTIFICATE_SOURCE_ACME
    assert world.status("*.shop.test").source == CERTIFICATE_SOURCE_LOCAL
    assert (provider.written, provider.records) == ([("shop.example.com", "_acme-challenge.shop.example.com")], set())
    await world.configure(acme_directory="off")
    await world.deploy(routed("*.example.org"))
    assert len(issuer_keys(world.cluster.store).dns_zones) == 3  # they are not in the cluster's spec


@pytest.mark.slow
@simulated()
async def test_a_slow_zone_delays_no_other_and_a_new_token_ends_its_wait(world: World) -> None:
    provider, slow = Provider(world), [f"h{number}.example.com" for number in range(defaults.DNS_ORDERS_AT_ONCE + 1)]
    await provider.set(token="ignored")
    await provider.set("example.org")
    await world.deploy(routed(*slow))
    await world.deploy(routed("*.example.org", "example.net", name="blog"), wait_s=12)
    assert {order.host for _, order in world.orders} == {"*.example.org", "example.net"}
    await provider.set()
    await asyncio.sleep(70)
    assert {world.status(host).source for host in slow} == {CERTIFICATE_SOURCE_ACME}


@pytest.mark.long
@simulated()
async def test_a_record_that_never_appears_costs_no_validation(world: World) -> None:
    await Provider(world).set(token="ignored")
    await world.deploy(routed(WILDCARD), wait_s=defaults.DNS_PROPAGATION_MS / 1000 + 10)
    assert (world.status(WILDCARD).error, world.orders) == ("it has not appeared", [])


@pytest.mark.slow
@simulated()
async def test_the_next_leader_deletes_a_record_even_if_its_route_is_gone(world: World) -> None:
    provider = Provider(world)
    await provider.set()
    await world.deploy(routed(WILDCARD), wait_s=1)
    await provider.set(token="wrong")
    await world.deploy(routed(), wait_s=1)
    await world.change_leader()
    provider.attach()
    await asyncio.sleep(5)
    assert provider.records
    await provider.set()
    await asyncio.sleep(610)
    assert not provider.records
    assert not issuer_keys(world.cluster.store).challenge_records


@pytest.mark.slow
@simulated()
async def test_a_wildcard_keeps_its_certificate_after_its_zone_is_removed(world: World) -> None:
    provider, remove = Provider(world), world.cluster.manager.control.RemoveDnsZone
    await provider.set()
    await world.deploy(routed(WILDCARD), wait_s=12)
    with pytest.raises(FailedPrecondition, match="used to renew"):
        await remove(control.RemoveDnsZoneRequest(name="example.com"), None)
    await remove(control.RemoveDnsZoneRequest(name="example.com", force=True), None)
    await world.deploy(routed(WILDCARD, "shop.test"))
    await world.skip(61 * DAY_S)
    assert world.status(WILDCARD).source == CERTIFICATE_SOURCE_ACME
    assert "orch dns-zone create" in world.status(WILDCARD).error
    await provider.set()
    await asyncio.sleep(20)
    assert (world.status(WILDCARD).error, len(world.orders)) == ("", 2)


@pytest.mark.slow
@simulated()
async def test_a_cname_takes_a_team_only_to_its_own_challenges(world: World) -> None:
    provider = Provider(world)
    await provider.set()
    await world.cluster.manager.control.SetTeam(
        control.SetTeamRequest(team={"name": "shop", "domains": [WILDCARD]}), None
    )
    cases = {
        "a.shop.example.com": ("_acme-challenge.bank.example.com", "may not change"),
        "b.shop.example.com": ("_dmarc.shop.example.com", "may not change"),
        "c.shop.example.com": ("_acme-challenge.example.org", "in no zone"),
        "d.shop.example.com": ("_acme-challenge.d.shop.example.com", "too many CNAMEs"),
        "e.shop.example.com": ("_acme-challenge.shop.example.com", ""),
    }
    provider.aliases = {f"_acme-challenge.{host}": target for host, (target, _) in cases.items()}
    await world.deploy(routed(*cases), wait_s=12)
    for host, (_, reason) in cases.items():
        assert reason in world.status(host).error
        assert (world.status(host).source == CERTIFICATE_SOURCE_ACME) == (not reason)
    assert provider.written == [("example.com", "_acme-challenge.shop.example.com")]


@pytest.mark.slow
@simulated()
async def test_a_wait_is_explained_and_a_resolvers_cache_does_not_fail_it(world: World) -> None:
    provider = Provider(world)
    provider.lag = DnsResult("the resolver lacks it", may_be_stale=True)
    await provider.set("_acme-challenge.shop.example.com", token="ignored")
    await world.deploy(routed(WILDCARD), wait_s=20)
    assert (world.status(WILDCARD).delay, world.status(WILDCARD).error, world.orders) == (provider.lag.error, "", [])
    await asyncio.sleep(defaults.DNS_RESOLVER_WAIT_MS / 1000 + 10)
    assert (world.status(WILDCARD).delay, world.status(WILDCARD).source) == ("", CERTIFICATE_SOURCE_ACME)


@pytest.mark.slow
@simulated()
async def test_name_servers_that_hang_leave_processes_for_other_zones(world: World) -> None:
    provider = Provider(world)
    provider.hanging = "example.com"
    await provider.set(token="ignored")
    await provider.set("example.org")
    await world.deploy(routed(*(f"h{number}.example.com" for number in range(8))), wait_s=5)
    await world.deploy(routed("*.example.org", name="blog"), wait_s=12)
    assert [order.host for _, order in world.orders] == ["*.example.org"]
