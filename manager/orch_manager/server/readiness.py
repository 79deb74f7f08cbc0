"""Handles a manager that is not ready to serve.

Calls are rejected while the manager does not have the cluster's state, and orchd is told why an external datastore
cannot be used.
"""

import asyncio
import contextlib
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any, Final, override

import grpc.aio

from orch_consensus.datastore import Datastore
from orch_manager.errors import explain
from orch_manager.store.store import Store
from orch_proto import defaults
from orch_proto.objects_pb2 import Cluster
from orch_rpc.authentication import caller_of
from orch_rpc.authorization import wait_for_first_request
from orch_rpc.errors import Unavailable
from orch_rpc.method_access import method_at
from orch_rpc.servers import Interceptor
from orch_support.state_files import write_file

_POLL_S: Final = 0.02
_REPORT_S: Final = 0.5


async def wait_for_state(store: Store) -> bool:
    """Waits briefly for the store to receive the cluster's state, and returns whether it has.

    The wait ends at once if the datastore reports a problem.
    """
    deadline_s = asyncio.get_running_loop().time() + defaults.LEADER_WAIT_MS / 1000
    while not store.all(Cluster):
        if store.datastore.status().problem is not None or asyncio.get_running_loop().time() > deadline_s:
            return False
        await asyncio.sleep(_POLL_S)
    return True


class StateRequired(Interceptor):
    """A gRPC interceptor that fails calls as unavailable while the store is empty.

    Callers then try another manager. With an empty store, this manager would return empty lists and would not know
    which certificates are revoked.
    """

    def __init__(self, store: Store) -> None:
        self._store = store

    @override
    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Returns the call's normal handler, or a handler that rejects the call if the store stays empty."""
        if method_at(str(handler_call_details.method)).without_state or await wait_for_state(self._store):
            return await continuation(handler_call_details)
        # On the wire every call is a stream, so this handler fits all kinds of method.
        return grpc.stream_unary_rpc_method_handler(self._refuse)

    async def _refuse(self, requests: AsyncIterator[bytes], context: Any) -> bytes:
        await wait_for_first_request(requests)
        what = "this manager does not have the cluster's state"
        problem = self._store.datastore.status().problem
        if problem is None:
            raise Unavailable(what, "it is still waiting for it", "use another manager, or see orch node info there")
        raise Unavailable(what, *explain(problem, caller_of(context)))


class ProblemFile:
    """A file in which the manager tells orchd why it cannot use its external datastore.

    The file exists only while there is such a problem.
    """

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._written: tuple[str, str] | None = None

    def report(self, reason: str = "", advice: str = "") -> None:
        """Writes a problem's reason and advice to the file, or deletes the file if `reason` is empty."""
        if self._path is None or (reason, advice) == self._written:
            return
        with contextlib.suppress(OSError):  # The next report tries again.
            if reason:
                write_file(self._path, json.dumps({"reason": reason, "advice": advice}).encode(), durable=False)
            else:
                self._path.unlink(missing_ok=True)
            self._written = (reason, advice)

    async def follow(self, datastore: Datastore) -> None:
        """Polls the status of an external datastore and keeps the problem file up to date, until cancelled.

        With the embedded datastore there is nothing to poll. The method then waits for the next leadership change,
        since a migration to an external datastore causes an election.
        """
        self.report()
        async for _ in datastore.leadership():
            while (status := datastore.status()).external is not None:
                if status.problem is None:
                    self.report()
                else:
                    self.report(status.problem.reason, status.problem.advice)
                await asyncio.sleep(_REPORT_S)
            self.report()
