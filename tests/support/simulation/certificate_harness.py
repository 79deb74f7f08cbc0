"""A simulated cluster with a CA in place of the ordering process."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager
from dataclasses import replace
from typing import Any

from orch_manager.route_certificates.orders import Order, Outcome
from orch_manager.store.schema import copy_of
from orch_proto import control_pb2 as control
from orch_proto.objects_pb2 import (
    CertificateStatus,
    Cluster,
    HostCertificate,
    Service,
)
from orch_proto.specs_pb2 import IngressConfig, StackSpec
from orch_proto.types_pb2 import OBJECT_KIND_CLUSTER
from orch_rpc import certificates
from support.simulation.cluster import SimulatedCluster, service, stack
from support.simulation.virtual_time import run

HOST, DIRECTORY = "shop.example.com", "https://ca.example/directory"
HOUR_S, DAY_S = 3600, 86400


def routed(*hosts: str, name: str = "shop") -> StackSpec:
    web = service("web", 0, stack=name)
    for host in hosts:
        web.endpoint.routes.add(host=host, port=80)
    return stack(web, name=name)


def without_secret(status: CertificateStatus) -> CertificateStatus:
    copy = CertificateStatus.FromString(status.SerializeToString())
    copy.ClearField("certificate_id")
    return copy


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
        offset_ms = self.now_ms() - int(asyncio.get_running_loop().time() * 1000)
        await self.cluster.stop()
        await self.start()
        self.cluster.manager._clock.offset_ms = offset_ms  # type: ignore[attr-defined]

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
        await self.cluster.manager.control.objects.update(request)

    async def deploy(self, spec: StackSpec, *, wait_s: float = 4) -> None:
        await self.cluster.manager.control.ApplyStack(control.ApplyStackRequest(spec=spec, prune=True), None)
        await asyncio.sleep(wait_s)

    def status(self, host: str = HOST) -> CertificateStatus:
        """Returns what the host's services say, having checked it against the certificate."""
        stored = self.cluster.store.get(HostCertificate, host)
        assert stored is not None
        assert certificates.parse(stored.pem).not_valid_after_utc.timestamp() * 1000 == stored.status.not_after_unix_ms
        for each in self.cluster.store.find(Service, host=host):
            assert [stored.status] == [without_secret(status) for status in each.certificates if status.host == host]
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

        def run_scenario() -> None:  # pytest cannot mark a lambda
            run(scenario())

        return run_scenario

    return decorate
