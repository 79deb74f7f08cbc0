"""Keeps a manager's etcd lease alive, which shows the other managers that it is running."""

import asyncio
import contextlib
from collections.abc import Callable

from orch_consensus.errors import ExternalDatastoreError
from orch_etcd.client import EtcdClient

_RENEWALS_PER_TTL = 6


class Lease:
    """This manager's lease in etcd. After it has expired or been revoked, `grant` obtains a new lease."""

    def __init__(self, client: EtcdClient, ttl_s: int) -> None:
        self._client = client
        self._ttl_s = ttl_s
        #: The lease's ID in etcd, or 0 while there is no lease.
        self.id = 0
        #: When the lease expires, on the event loop's clock. It is counted from before the request was sent, so it is
        #: never later than the expiry in etcd.
        self._valid_until_s = 0.0

    @property
    def remaining_s(self) -> float:
        """How much longer the lease is certain to be valid, or 0 if there is none or it may have expired."""
        return max(0.0, self._valid_until_s - asyncio.get_running_loop().time()) if self.id else 0.0

    async def grant(self) -> None:
        """Obtains a new lease. Raises `ExternalDatastoreError` on failure."""
        asked_s = asyncio.get_running_loop().time()
        granted = await self._client.grant_lease(self._ttl_s)
        self.id = granted.id
        self._valid_until_s = asked_s + granted.ttl_s

    async def revoke(self) -> None:
        """Revokes the lease, so that the other managers need not wait for it to expire.

        Raises `ExternalDatastoreError` on failure.
        """
        lease_id, self.id = self.id, 0
        if lease_id:
            await self._client.revoke_lease(lease_id)

    async def keep_alive(self, is_healthy: Callable[[], bool], on_change: Callable[[], None]) -> None:
        """Renews the lease periodically until cancelled.

        Args:
            is_healthy: Returns whether this manager can use the state in etcd. While it cannot, the lease is not
                renewed, because the manager may hold the leader's key without being able to lead.
            on_change: Called when a renewal finds that the lease has expired, or makes a lapsed lease valid again.
        """
        while True:
            await asyncio.sleep(self._ttl_s / _RENEWALS_PER_TTL)
            lease_id = self.id
            if not lease_id or not is_healthy():
                continue
            asked_s = asyncio.get_running_loop().time()
            # Ignored here, because the coordinator's own reads detect and report the cause.
            with contextlib.suppress(ExternalDatastoreError):
                ttl_s = await self._client.renew_lease(lease_id)
                if self.id == lease_id:  # The lease may have been revoked during the call.
                    was_valid = bool(self.remaining_s)
                    self.id = lease_id if ttl_s else 0
                    self._valid_until_s = asked_s + ttl_s
                    if not was_valid or not ttl_s:
                        on_change()
