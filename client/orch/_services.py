"""The handle for services."""

from __future__ import annotations

from collections.abc import Callable

from orch._objects import Objects, WriteResult, repeat_if_out_of_date
from orch_proto.control_pb2 import Spec, UpdateRequest
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec


class Services(Objects[Service]):
    """Services, whether or not they belong to a stack."""

    _type = Service

    async def update(self, service: Service, spec: ServiceSpec) -> WriteResult[Service]:
        """Replaces the spec of a service that was read before."""
        request = UpdateRequest(id=service.id, version_index=service.meta.version_index, spec=Spec(service=spec))
        return await self._update(request, service.spec.annotations.name)

    async def edit(self, reference: str, edit: Callable[[ServiceSpec], None]) -> WriteResult[Service]:
        """Lets a function change the latest spec of a service or standalone container, and stores the result."""

        async def attempt() -> WriteResult[Service]:
            service, spec = await self.get(reference), ServiceSpec()
            spec.CopyFrom(service.spec)
            edit(spec)
            return await self.update(service, spec)

        return await repeat_if_out_of_date(attempt)
