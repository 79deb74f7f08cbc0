"""A manager's lease, which shows the others that it is running."""

import asyncio
import contextlib
from collections.abc import Callable

from orch_consensus.errors import ExternalDatastoreError
from orch_etcd.client import EtcdClient

_RENEWALS_PER_TTL = 6


class Lease:
    """A lease that is renewed until it expires or is revoked, and can then be granted again."""

    def __init__(self, client: EtcdClient, ttl_s: int) -> None:
        self._client = client
        self._ttl_s = ttl_s
        #: 0 while there is no lease.
        self.id = 0
        #: Counted from before the request, so it comes no later than the expiry in etcd.
        self._valid_until_s = 0.0

    @property
    def remaining_s(self) -> float:
        """How long the lease is certain to last."""
        return max(0.0, self._valid_until_s - asyncio.get_running_loop().time()) if self.id else 0.0

    async def grant(self) -> None:
        """Obtains a new lease. Raises `ExternalDatastoreError` on failure."""
        asked_s = asyncio.get_running_loop().time()
        granted = await self._client.grant_lease(self._ttl_s)
        self.id = granted.id
        self._valid_until_s = asked_s + granted.ttl_s

    async def revoke(self) -> None:
        """Ends the lease, so that nobody has to wait for it. Raises `ExternalDatastoreError` on failure."""
        lease_id, self.id = self.id, 0
        if lease_id:
            await self._client.revoke_lease(lease_id)

    async def keep_alive(self, is_healthy: Callable[[], bool], on_change: Callable[[], None]) -> None:
        """Renews the lease until cancelled, and reports when it has expired or is valid again.

        An unhealthy manager lets it expire, because it may hold the leader's key without being able to lead.
        """
        while True:
            await asyncio.sleep(self._ttl_s / _RENEWALS_PER_TTL)
            lease_id = self.id
            if not lease_id or not is_healthy():
                continue
            asked_s = asyncio.get_running_loop().time()
            with contextlib.suppress(ExternalDatastoreError):  # the datastore's own reads find and report the cause
                ttl_s = await self._client.renew_lease(lease_id)
                if self.id == lease_id:  # it may have been revoked during the call
                    was_valid = bool(self.remaining_s)
                    self.id = lease_id if ttl_s else 0
                    self._valid_until_s = asked_s + ttl_s
                    if not was_valid or not ttl_s:
                        on_change()
