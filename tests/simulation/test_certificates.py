"""The leader's certificates for routes, in virtual time. Only the ordering process is replaced."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

from orch_manager.certificates.orders import Order, Outcome
from orch_manager.store.schema import copy_of
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import (
    CERTIFICATE_SOURCE_ACME,
    CERTIFICATE_SOURCE_LOCAL,
    CertificateStatus,
    Cluster,
    HostCertificate,
    IssuerKeys,
    Service,
)
from orch_proto.specs_pb2 import IngressConfig, StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER
from orch_rpc import certificates
from simulation.cluster import SimulatedCluster, service, stack
from simulation.virtual_time import run

HOST, DIRECTORY = "shop.example.com", "https://ca.example/directory"
WRONG_DNS = Outcome(error="the CA could not connect", is_opened=True, is_unvalidated=True)
HOUR_S, DAY_S = 3600, 86400


def routed(*hosts: str, name: str = "shop") -> StackSpec:
    web = service("web", 0, stack=name)
    for host in hosts:
        web.endpoint.routes.add(host=host, port=80)
    return stack(web, name=name)


class World:
    """A cluster and its CA."""

    def __init__(self) -> None:
        self.cluster = SimulatedCluster(1, nodes=1)
        self.root = certificates.new_authority("Example CA", now_unix_ms=0)
        self.lifetime_s = 90 * DAY_S
        self.failure: Outcome | None = None
        self.suggested_unix_ms = 0
        self.orders: list[tuple[float, Order]] = []

    async def start(self) -> None:
        await self.cluster.start()
        self.cluster.manager.issuer.run_order = self.serve

    async def change_leader(self) -> None:
        await self.cluster.stop()
        await self.start()

    async def serve(self, order: Order) -> Outcome:
        if order.check_pem:
            return Outcome(suggested_unix_ms=self.suggested_unix_ms)
        self.orders.append((self.now_ms() / 1000, order))
        await asyncio.sleep(3)
        if self.failure:
            return replace(self.failure)
        key = certificates.new_key()
        # The CA backdates by an hour, so this dates the certificate from now.
        dates = {"lifetime_ms": (self.lifetime_s - HOUR_S) * 1000, "now_unix_ms": self.now_ms() + HOUR_S * 1000}
        pem = self.root.issue_route(certificates.new_request(key), order.host, **dates) + key
        return Outcome(pem=pem.decode(), is_opened=True, terms_url="https://ca.example/terms")

    def now_ms(self) -> int:
        return self.cluster.manager._clock.unix_ms()

    async def skip(self, seconds: float) -> None:
        """Steps the wall clock, which is much cheaper than simulating the heartbeats of that time."""
        self.cluster.manager._clock.offset_ms += int(seconds * 1000)  # type: ignore[attr-defined]
        await asyncio.sleep(35)

    async def configure(self, **settings: Any) -> None:
        cluster = copy_of(self.cluster.store.all(Cluster)[0])
        cluster.spec.ingress.MergeFrom(IngressConfig(**settings))
        request = control.UpdateRequest(
            kind=OBJECT_KIND_CLUSTER, id=cluster.id, spec=control.Spec(cluster=cluster.spec)
        )
        await self.cluster.manager.control._objects.update(request)

    async def deploy(self, spec: StackSpec, *, wait_s: float = 4) -> None:
        await self.cluster.manager.control.ApplyStack(control.ApplyStackRequest(spec=spec, prune=True), None)
        await asyncio.sleep(wait_s)

    def status(self, host: str = HOST) -> CertificateStatus:
        """Returns what the host's services say, having checked it against the certificate."""
        stored = self.cluster.store.get(HostCertificate, host)
        assert stored is not None
        assert certificates.parse(stored.pem).not_valid_after_utc.timestamp() * 1000 == stored.status.not_after_unix_ms
        for each in self.cluster.store.find(Service, host=host):
            assert stored.status in each.certificates
        return stored.status

    def hosts(self) -> list[str]:
        return sorted(item.id for item in self.cluster.store.all(HostCertificate))


@asynccontextmanager
async def running(directory: str) -> AsyncIterator[World]:
    world = World()
    await world.start()
    try:
        await asyncio.sleep(1)
        await world.configure(acme_directory=directory)
        yield world
    finally:
        await world.cluster.finish()


def simulated(
    directory: str = DIRECTORY,
) -> Callable[[Callable[[World], Coroutine[Any, Any, None]]], Callable[[], None]]:
    def decorate(test: Callable[[World], Coroutine[Any, Any, None]]) -> Callable[[], None]:
        async def scenario() -> None:
            async with running(directory) as world:
                await test(world)

        return lambda: run(scenario())

    return decorate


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
