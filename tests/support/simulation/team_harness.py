"""A simulated cluster to which administrators and the members of teams deploy."""

import asyncio
import copy
from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

from orch_manager.authorization.lookup import resolve
from orch_manager.authorization.scope import check_again
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind, UserRole
from support.simulation.cluster import SimulatedCluster
from support.simulation.virtual_time import run

TEAM_MEMBER = Caller(CallerKind.USER, "dave", user_role=UserRole.DEPLOY, team="shop")
SERVICE = types.OBJECT_KIND_SERVICE


async def call_as(cluster: SimulatedCluster, caller: Caller, method: str, request: Any) -> Any:
    """Checks a request's scope as the interceptor does, and runs its handler."""

    async def call() -> Any:
        calling_as(caller, f"Control/{method}")
        check_again(cluster.store, request)
        return await getattr(cluster.manager.control, method)(request, SimpleNamespace(invocation_metadata=tuple))

    return await asyncio.create_task(call())


class TeamCluster(SimulatedCluster):
    async def call(self, caller: Caller, method: str, request: Any) -> Any:
        return await call_as(self, caller, method, request)

    async def deploy(self, caller: Caller, spec: StackSpec, **fields: Any) -> Any:
        return await self.call(caller, "ApplyStack", control.ApplyStackRequest(spec=spec, **fields))

    async def create(self, caller: Caller, **spec: Any) -> Any:
        return await self.call(caller, "Create", control.CreateRequest(spec=spec))

    async def update(self, caller: Caller, name: str, **fields: Any) -> None:
        await self.call(caller, "Update", control.UpdateRequest(kind=SERVICE, id=name, **fields))

    def stored(self, name: str) -> ServiceSpec:
        spec: ServiceSpec = copy.deepcopy(resolve(self.store, Service, name).spec)
        return spec

    def task(self, name: str) -> Task:
        return [task for task in self.store.all(Task) if task.service_name == name][-1]


def with_teams(scenario: Callable[[TeamCluster], Awaitable[None]]) -> Callable[[], None]:
    """Runs a test on one node. The teams shop and blog exist, and are allowed nothing."""

    async def main() -> None:
        cluster = TeamCluster(1, nodes=1)
        await cluster.start()
        try:
            await asyncio.sleep(1)
            for name in ("shop", "blog"):
                await cluster.set_team(name)
            await scenario(cluster)
        finally:
            await cluster.finish()

    return lambda: run(main())
