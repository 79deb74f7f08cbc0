"""The standard gRPC health service (grpc.health.v1), for load balancers and probes.

A running manager is SERVING. The service "orch.v1.Control" is SERVING only while a leader is known, because writes and
linearizable reads need one.
"""

from typing import Final, NoReturn

import grpc.aio
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_health.v1.health import aio as health_aio  # type: ignore[attr-defined]  # the stubs leave it out

from orch_manager.forwarding.leader import LeaderTracker
from orch_rpc.errors import Unimplemented

CONTROL: Final = "orch.v1.Control"
_SERVING: Final = health_pb2.HealthCheckResponse.SERVING
_NOT_SERVING: Final = health_pb2.HealthCheckResponse.NOT_SERVING


class _Servicer(health_aio.HealthServicer):  # type: ignore[misc]
    """Refuses the ``List`` call, which the library lacks. The library's own error would be logged as a bug."""

    async def List(self, _request: object, _context: object) -> NoReturn:  # noqa: N802 -- the name of the call
        raise Unimplemented("cannot list the health of all services", "orch does not offer this call", "call Check")


class Health:
    """The health servicer, which reflects whether a leader is known.

    Args:
        leader: tracks the current leader.
        schema_service: a further name to report as SERVING, by which other managers recognise an upgraded manager.
    """

    def __init__(self, leader: LeaderTracker, schema_service: str) -> None:
        self._schema_service = schema_service
        self._leader = leader
        self._servicer = _Servicer()

    def add_to(self, server: grpc.aio.Server) -> None:
        """Registers the gRPC health service with a server."""
        health_pb2_grpc.add_HealthServicer_to_server(self._servicer, server)

    async def follow(self) -> None:
        """Keeps the gRPC health status up to date until cancelled: `Control` is SERVING while a leader is known."""
        await self._servicer.set("", _SERVING)
        await self._servicer.set(self._schema_service, _SERVING)
        while True:
            known = self._leader.locate() is not None
            await self._servicer.set(CONTROL, _SERVING if known else _NOT_SERVING)
            await self._leader.changes(known=known)

    async def stop(self) -> None:
        """Makes the health service report NOT_SERVING to all current and future clients, when the manager stops."""
        await self._servicer.enter_graceful_shutdown()
