"""Blocks most gRPC calls on an upgraded manager until the stored state has been migrated to the new schema.

Calls that are forwarded to the leader are not affected.
"""

import asyncio
import inspect
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, closing, suppress
from typing import Any, Final, override

import grpc

from orch_manager.store.store import Store
from orch_manager.upgrade.versions import has_old_form
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster
from orch_rpc.authorization import wait_for_first_request
from orch_rpc.errors import Unavailable
from orch_rpc.method_access import method_at
from orch_rpc.servers import Interceptor, with_behaviour

_SCHEMA_MIGRATION_WAIT_S: Final = defaults.LEADER_WAIT_MS / 1000
#: The methods that are served even before the schema migration, besides those that need no state. None of them writes
#: to the store.
SERVED_ON_OLD_FORM: Final = frozenset(
    (
        # `orch node upgrade` and `orch explain` usually run on the first manager that was upgraded.
        "Control/Get",
        "Control/List",
        "Control/Events",
        "Control/Backup",
        "Control/GetUnlockKey",
        # A client watches a change that the old leader has accepted, and the old leader waits for managers to apply a
        # new unlock key.
        "Control/Watch",
        "Control/WaitSealed",
        # `orch run` and `docker run` look up the owner of a network. Refusals go to the audit log.
        "Control/ListTeams",
        "Control/ReportRefusal",
        # The gateway keeps serving the web UI, and the Docker API from which proxies read their routes.
        "Control/ObjectEvents",
        "CA/IssueServerCertificate",
        "CA/WebUiAddress",
        "CA/CheckSessions",
        # Nodes must still find the leader, and a lost manager must be replaceable.
        "Dispatcher/Attach",
        "CA/GetRootCertificate",
        "CA/PrepareJoin",
        "Raft/GetDatastore",
    )
)


class UpgradeGate(Interceptor):
    """A gRPC interceptor that makes calls wait briefly for a pending schema migration, and then rejects them.

    It runs after forwarding and authorisation, and lets the methods in `SERVED_ON_OLD_FORM` through.
    """

    def __init__(self, store: Store) -> None:
        self._store = store

    @override
    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Returns the call's handler, wrapped to wait for the schema migration if the method needs the new schema."""
        handler = await continuation(handler_call_details)
        if handler is None or not has_old_form(self._store):
            return handler
        method = method_at(str(handler_call_details.method))
        if method.without_state or method.name in SERVED_ON_OLD_FORM:
            return handler

        async def admit(request: Any) -> None:
            if await self._wait_for_schema_migration():
                return
            if handler.request_streaming:
                await wait_for_first_request(request)
            raise Unavailable(
                "this manager cannot serve the request during the upgrade",
                "the schema migration runs only when the last manager is upgraded; nothing was changed",
                "finish the upgrade with `orch node upgrade`, or use a manager that is not upgraded yet",
            )

        def wrap(behaviour: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
            async def single(request: Any, context: Any) -> Any:
                await admit(request)
                return await behaviour(request, context)

            async def stream(request: Any, context: Any) -> AsyncIterator[Any]:
                await admit(request)
                async with aclosing(behaviour(request, context)) as responses:
                    async for response in responses:
                        yield response

            return stream if inspect.isasyncgenfunction(behaviour) else single

        return with_behaviour(handler, wrap)

    async def _wait_for_schema_migration(self) -> bool:
        """Waits a few seconds for the schema migration, and returns whether it has finished."""
        with closing(self._store.signal(Cluster)) as signal, suppress(TimeoutError):
            async with asyncio.timeout(_SCHEMA_MIGRATION_WAIT_S):
                while has_old_form(self._store):
                    await signal.wait()
        return not has_old_form(self._store)
