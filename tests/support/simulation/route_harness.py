"""A simulated cluster whose users deploy routes from stack files."""

import asyncio
import copy
import datetime as dt
from collections.abc import Awaitable, Callable
from functools import wraps
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from orch_model.ingress.syntax import route_name
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Cluster, Secret, Service, Task
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.callers import Caller, CallerKind, UserRole
from support.compose.loading import load
from support.simulation.cluster import SimulatedCluster
from support.simulation.team_harness import call_as
from support.simulation.virtual_time import LoopClock, run

ADMIN = Caller(CallerKind.LOCAL)
SHOP, EVIL = (Caller(CallerKind.USER, name, user_role=UserRole.DEPLOY, team=name) for name in ("shop", "evil"))
READER = Caller(CallerKind.USER, "rita", user_role=UserRole.READ)
SERVICE = types.OBJECT_KIND_SERVICE
DAY_S = 86_400


def web(routes: str, more: str = "", *, image: str = "web:1", extension: str = "") -> str:
    """Returns a service whose tasks listen on port 8080."""
    return f"{{image: '{image}', expose: [8080], x-orch: {{routes: [{routes}], {extension}}}, {more}}}"


def pem(*names: str, from_s: int = -60, to_s: int = 90 * DAY_S) -> str:
    """Returns a key and its certificate, whose validity is relative to the simulation's clock."""
    now_s, key = LoopClock(asyncio.get_running_loop()).unix_ms() / 1000, ec.generate_private_key(ec.SECP256R1())
    start, end = (dt.datetime.fromtimestamp(now_s + offset, dt.UTC) for offset in (from_s, to_s))
    name = x509.Name.from_rfc4514_string("CN=test")
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, start, end)
    builder = builder.add_extension(x509.SubjectAlternativeName(map(x509.DNSName, names)), critical=False)
    encoding, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    chain = builder.sign(key, hashes.SHA256()).public_bytes(encoding)
    return (key.private_bytes(encoding, serialization.PrivateFormat.PKCS8, plain) + chain).decode()


class World:
    """A cluster of two nodes, and the calls of its users."""

    def __init__(self) -> None:
        self.cluster = SimulatedCluster(1, nodes=2)

    async def call(self, method: str, request: Any, user: Caller = ADMIN) -> Any:
        return await call_as(self.cluster, user, method, request)

    @staticmethod
    def request(stack: str = "shop", *, key: str = "", top: str = "", **services: str) -> control.ApplyStackRequest:
        if key and not top:
            top = "secrets: {pem: {file: pem}}"
        text = f"{top}\nservices: {{{', '.join(f'{name}: {body}' for name, body in services.items())}}}"
        return control.ApplyStackRequest(spec=load(text, stack=stack, files={"pem": key}).spec, prune=True)

    async def deploy(self, stack: str = "shop", user: Caller = ADMIN, **parts: str) -> Any:
        return await self.call("ApplyStack", self.request(stack, **parts), user)

    async def settle(self) -> None:
        await self.cluster.converge()
        await asyncio.sleep(30)

    async def create(self, name: str, *routes: dict[str, Any], user: Caller = ADMIN, **fields: Any) -> Any:
        fields = {"task": {"container": {"image": "web:1"}}, "endpoint": {"routes": routes}, **fields}
        spec = control.Spec(service=ServiceSpec(annotations=types.Annotations(name=name), **fields))
        return await self.call("Create", control.CreateRequest(spec=spec), user)

    async def update(self, spec: ServiceSpec, user: Caller = ADMIN) -> Any:
        request = control.UpdateRequest(kind=SERVICE, id=spec.annotations.name, spec=control.Spec(service=spec))
        return await self.call("Update", request, user)

    async def roll_back(self, name: str = "shop_web", user: Caller = ADMIN) -> Any:
        return await self.call("Update", control.UpdateRequest(kind=SERVICE, id=name, rollback=True), user)

    async def roll_back_stack(self, user: Caller = ADMIN, *, to: int = 0) -> Any:
        request = control.ApplyStackRequest(spec={"name": "shop"}, rollback={"to_release": to})
        return await self.call("ApplyStack", request, user)

    async def configure(self, **fields: Any) -> None:
        (cluster,) = self.cluster.store.all(Cluster)
        spec = copy.deepcopy(cluster.spec)
        for name in fields:
            spec.ClearField(name)  # type: ignore[arg-type]
        spec.MergeFrom(type(spec)(**fields))
        request = control.UpdateRequest(kind=types.OBJECT_KIND_CLUSTER, id=cluster.id, spec=control.Spec(cluster=spec))
        await self.call("Update", request)

    async def allow(self, team: str, *domains: str) -> None:
        await self.cluster.set_team(team, domains=domains)

    def spec(self, name: str = "shop_web") -> ServiceSpec:
        return copy.deepcopy(self.cluster.store.find(Service, name=name)[0].spec)

    def routes(self, name: str = "shop_web") -> dict[str, int]:
        return {route_name(route): route.port for route in self.spec(name).endpoint.routes}

    def tasks(self) -> set[str]:
        return {task.id for task in self.cluster.store.all(Task)}

    def certificate(self) -> str:
        secret = self.cluster.store.get(Secret, self.spec().endpoint.routes[0].certificate_id)
        assert secret is not None
        return secret.spec.data.decode()


def simulated(scenario: Callable[[World], Awaitable[None]]) -> Callable[[], None]:
    async def main() -> None:
        world = World()
        await world.cluster.start()
        try:
            await asyncio.sleep(1)
            await scenario(world)
        finally:
            await world.cluster.finish()

    @wraps(scenario)
    def test() -> None:
        run(main())

    del test.__wrapped__  # otherwise pytest would look for a fixture
    return test
