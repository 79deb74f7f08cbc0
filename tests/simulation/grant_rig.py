"""A simulated cluster to which users with different roles deploy."""

from __future__ import annotations

import copy
from typing import Any

from orch_manager.authorization.lookup import resolve
from orch_proto import control_pb2 as control
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Service, Task
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_rpc.authorization import calling_as
from orch_rpc.callers import LOCAL, Caller, CallerKind, UserRole
from simulation.cluster import SimulatedCluster

DEPLOYER = Caller(CallerKind.USER, "dave", user_role=UserRole.DEPLOY)
LIMITED = Caller(CallerKind.USER, "lim", user_role=UserRole.DEPLOY, team="shop")
SERVICE = types.OBJECT_KIND_SERVICE


class GrantCluster(SimulatedCluster):
    async def call(self, caller: Caller, method: str, request: Any) -> Any:
        calling_as(caller, f"Control/{method}")
        return await getattr(self.manager.control, method)(request, None)

    async def deploy(self, caller: Caller, spec: StackSpec, **fields: Any) -> Any:
        return await self.call(caller, "ApplyStack", control.ApplyStackRequest(spec=spec, **fields))

    async def set_policy(self, **rules: Any) -> None:
        spec: Any = {"cluster": {"policy": rules}}
        await self.call(LOCAL, "Update", control.UpdateRequest(kind=types.OBJECT_KIND_CLUSTER, id="cluster", spec=spec))

    async def update(self, caller: Caller, name: str, **fields: Any) -> None:
        await self.call(caller, "Update", control.UpdateRequest(kind=SERVICE, id=name, **fields))

    def stored(self, name: str) -> ServiceSpec:
        spec: ServiceSpec = copy.deepcopy(resolve(self.store, Service, name).spec)
        return spec

    def task(self, name: str) -> Task:
        return [task for task in self.store.all(Task) if task.service_name == name][-1]
