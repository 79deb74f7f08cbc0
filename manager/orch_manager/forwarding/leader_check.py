"""Prevents a deposed leader from responding with stale state.

Its writes are safe because they cannot reach a quorum. But responses such as "not found", "already exists" and
"unchanged" involve no write. They are sent only after a quorum confirms that this manager is still the leader in the
same term. This is the ReadIndex rule (Raft thesis, section 6.4).
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final

from orch_consensus.datastore import DatastoreStatus, Role
from orch_manager.errors import LeaderRequired, translate_errors
from orch_manager.store.write_tracking import observed_writes
from orch_rpc.errors import OrchError, OutcomeUnknown, Unauthenticated, Unavailable

type _Handler = Callable[[Any, Any], Awaitable[Any]]
#: Errors that do not depend on the stored state.
_STATELESS_ERRORS: Final = (Unavailable, OutcomeUnknown, Unauthenticated)


class LeaderCheck:
    """Wraps API handlers so that a deposed leader cannot respond with stale state.

    Args:
        status: returns the status of the datastore.
        read_barrier: waits until a quorum has confirmed that the local state is current.
    """

    def __init__(self, status: Callable[[], DatastoreStatus], read_barrier: Callable[[], Awaitable[int]]) -> None:
        self._status = status
        self._read_barrier = read_barrier

    def wrap(self, handler: _Handler) -> _Handler:
        """Wraps an API handler so that a quorum confirms leadership before a call that wrote nothing is answered.

        This also applies to errors that depend on the stored state, such as "not found".
        """

        async def handle(request: Any, context: Any) -> Any:
            term = self._status().term
            with observed_writes() as writes:
                try:
                    reply = await handler(request, context)
                except _STATELESS_ERRORS:
                    raise
                except OrchError:
                    if not writes.any:
                        await self._confirm(term)
                    raise
            if not writes.any:
                await self._confirm(term)
            return reply

        return handle

    async def _confirm(self, term: int) -> None:
        """Confirms that this manager is still the leader in `term`.

        Raises:
            LeaderRequired: it has lost leadership.
            Unavailable: no quorum responded.
        """
        what = "cannot serve the request"
        with translate_errors(what):
            await self._read_barrier()
        status = self._status()
        if status.role is not Role.LEADER or status.term != term:
            raise LeaderRequired(what)
