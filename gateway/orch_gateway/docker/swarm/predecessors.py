"""Lets a deploy follow a removal directly.

A removed service keeps its name and ports until its last task has stopped, so that two generations of a database never
share a volume. The gateway does the waiting, because a grace period can be longer than a call to the manager may take.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from orch_gateway.backend import Backend
from orch_proto import defaults
from orch_proto.objects_pb2 import Service
from orch_proto.specs_pb2 import ServiceSpec
from orch_rpc.errors import NotFound

_POLL_S: Final = 0.2


def _claims(spec: ServiceSpec) -> set[str | int]:
    return {spec.annotations.name, *(port.published_port for port in spec.endpoint.ports if port.published_port)}


async def wait_for_predecessors(backend: Backend, spec: ServiceSpec) -> None:
    """Waits until no removed service holds the spec's name or ports. After a timeout, the manager names the holder."""
    with suppress(TimeoutError):
        async with asyncio.timeout(defaults.REDEPLOY_WAIT_MS / 1000):
            for service in await backend.all(Service):
                if service.pending_delete and _claims(service.spec) & _claims(spec):
                    await _wait_until_gone(backend, service.id)


async def _wait_until_gone(backend: Backend, service_id: str) -> None:
    with suppress(NotFound):
        while True:
            await backend.get(Service, service_id)
            await asyncio.sleep(_POLL_S)
