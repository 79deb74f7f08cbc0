"""Runs the ACME orders that use the DNS-01 challenge, and deletes their TXT records afterwards.

See decision 104.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final
from weakref import WeakValueDictionary

from orch_consensus.errors import ProposalError
from orch_manager.clock import Clock
from orch_manager.route_certificates.orders import (
    DnsAction,
    DnsResult,
    DnsStep,
    Order,
    Outcome,
    run_dns_step,
    run_order,
)
from orch_manager.state.dns_zones import CNAME_ONLY, KEYS_ID, challenge_name, issuer_keys, zone_of
from orch_manager.store.errors import StoreBusy
from orch_manager.store.store import Store
from orch_manager.store.tables import cluster_of
from orch_manager.store.transaction import Transaction
from orch_model.ingress.rules import domain_covers
from orch_model.ingress.syntax import CHALLENGE_PREFIX, is_valid_host, is_wildcard
from orch_proto import defaults
from orch_proto.objects_pb2 import ChallengeRecord, DnsZone, IssuerKeys
from orch_support import loggers

_log = loggers.get("certificates")
_CNAMES: Final = 5
_LONGEST_POLL_S: Final = 15
#: An extra wait once the name servers have the record. Many servers may share one address, and the CA may reach a
#: slower one.
_SETTLE_S: Final = 5
_DELETE_RETRY_MS: Final = 600_000
#: A wait for the name servers is reported to the user only if it lasts longer than this.
_QUIET_S: Final = 10
type _OnDelay = Callable[[str], Awaitable[None]]


class _OrderError(Exception):
    """An error that ends a DNS-01 order before the CA is asked to validate the challenge."""


class DnsOrders:
    """Carries out the leader's DNS-01 certificate orders, and cleans up their TXT records.

    These orders have their own limit on concurrent child processes, and use no process while they wait for the name
    servers.
    """

    def __init__(self, store: Store, clock: Clock) -> None:
        self._store = store
        self._clock = clock
        self.run_order = run_order
        self.run_step = run_dns_step
        self._processes = asyncio.Semaphore(defaults.ACME_ORDERS_AT_ONCE)
        self._signing_in = asyncio.Semaphore(defaults.ACME_ORDERS_AT_ONCE)
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        #: The TXT value that each host's running order needs, by host. These records must not be deleted yet.
        self._in_use: dict[str, str] = {}
        self._wake = asyncio.Event()

    async def zone_problem(self, name: str, zone: DnsZone) -> str:
        """Tests a zone's credentials by signing in at its DNS provider. Returns the error, or "" on success."""
        step = DnsStep(DnsAction.SIGN_IN, name, zone.provider, dict(zone.options), resolvers=list(zone.resolvers))
        try:
            async with asyncio.timeout(defaults.DNS_SIGN_IN_TIMEOUT_MS / 1000), self._signing_in:
                return (await self.run_step(step)).error
        except TimeoutError:
            return "the provider or the managers' resolver did not answer in time"

    async def ask_ca(self, order: Order) -> Outcome:
        """Runs the ACME client for an order, once the limit on concurrent child processes allows it."""
        async with self._processes:
            return await self.run_order(order)

    async def order(self, order: Order, team: str, is_wanted: Callable[[], bool], on_delay: _OnDelay) -> Outcome:
        """Orders a host's certificate with DNS-01: creates the TXT record, awaits it, and has the CA validate it.

        Args:
            order: the request for the ACME client.
            team: the team that owns the host, or "". It limits where a CNAME may lead.
            is_wanted: returns whether the certificate is still needed. If not, the wait for the name servers ends.
            on_delay: called once with the reason if the name servers are slow.

        Returns:
            The certificate, or an outcome whose `error` says why the order failed.
        """
        outcome = Outcome()
        try:
            async with asyncio.timeout(defaults.DNS_ORDER_TIMEOUT_MS / 1000):
                record = await self._locate(order.host, team)
                outcome = await self.ask_ca(order)
                if not outcome.txt_value:  # The order has failed, or the CA has reused an earlier validation.
                    return outcome
                record.value = self._in_use[order.host] = outcome.txt_value
                zone = await self._create(record)
                await self._wait_for(record, lambda: self._zone(record) == zone and is_wanted(), on_delay)
                outcome.is_unvalidated = True
                return replace(await self.ask_ca(replace(order, opened=outcome.opened)), is_opened=True)
        except _OrderError as error:
            return replace(outcome, error=str(error))
        except TimeoutError:
            return replace(outcome, error="the DNS provider and the CA did not finish the order in time")
        finally:
            self._in_use.pop(order.host, None)
            self._wake.set()

    async def _locate(self, host: str, team: str) -> ChallengeRecord:
        """Returns the zone and name at which a host's challenge TXT record must be created, after following CNAMEs.

        Raises:
            _OrderError: the name is in no zone with a DNS provider, or the team may not change it.
        """
        first = name = challenge_name(host)
        for _ in range(_CNAMES):
            record = ChallengeRecord(zone=zone_of(name, issuer_keys(self._store).dns_zones), name=name)
            if not record.zone or is_wildcard(name) or not is_valid_host(name.replace("_", "x")):
                raise _OrderError(f"{first} leads to {name}, which is in no zone; add one with orch dns-zone create")
            async with self._lock(record):
                result = await self._step(DnsAction.FOLLOW, record)
            if result.error:
                raise _OrderError(result.error)
            if not result.alias:
                break
            name = result.alias
        else:
            raise _OrderError(f"{first} leads through too many CNAMEs; point it at the last name")
        if name != first and team and not self._is_challenge_of(team, name):
            advice = f"point it at {CHALLENGE_PREFIX}NAME, for a name in the team's domains"
            raise _OrderError(f"{first} leads to {name}, which team {team} may not change; {advice}")
        if self._zone(record).provider == CNAME_ONLY:
            raise _OrderError(f"{name} has no CNAME; add one that leads into a zone with a DNS provider")
        return record

    def _is_challenge_of(self, team: str, name: str) -> bool:
        permissions = cluster_of(self._store).teams.get(team)
        if permissions is None or not name.startswith(CHALLENGE_PREFIX):
            return False
        host = name.removeprefix(CHALLENGE_PREFIX)
        return any(domain_covers(domain, each) for domain in permissions.domains for each in (host, f"*.{host}"))

    async def _create(self, record: ChallengeRecord) -> DnsZone:
        """Creates a challenge TXT record at the DNS provider, and returns the zone settings that were used.

        The record is noted in the store first, so that it is deleted later even if this leader dies.
        """
        async with self._lock(record):
            record.created_unix_ms = self._clock.unix_ms()
            await self._note(record, exists=True)
            zone = self._zone(record)
            if error := (await self._step(DnsAction.CREATE, record)).error:
                raise _OrderError(error)
        return zone

    async def _wait_for(self, record: ChallengeRecord, is_wanted: Callable[[], bool], on_delay: _OnDelay) -> None:
        """Polls the zone's name servers, with backoff, until they all serve a challenge TXT record.

        Raises:
            _OrderError: the record did not appear in time, or the order is no longer wanted.
        """
        loop = asyncio.get_running_loop()
        started_s, delay_s = loop.time(), 2
        is_reported = False
        while True:
            async with self._lock(record):
                result = await self._step(DnsAction.CONFIRM, record)
            waited_s = loop.time() - started_s
            if not result.error or (result.may_be_stale and waited_s > defaults.DNS_RESOLVER_WAIT_MS / 1000):
                break
            if waited_s > _QUIET_S and not is_reported:
                with suppress(StoreBusy, ProposalError):
                    await on_delay(result.error)
                    is_reported = True
            for _ in range(delay_s):
                await asyncio.sleep(1)
                if loop.time() - started_s > defaults.DNS_PROPAGATION_MS / 1000 or not is_wanted():
                    raise _OrderError(result.error)
            delay_s = min(2 * delay_s, _LONGEST_POLL_S)
        await asyncio.sleep(_SETTLE_S)

    async def delete_records(self) -> None:
        """Deletes the challenge TXT records that no running order needs, including those left by former leaders.

        Runs until cancelled.
        """
        retry_ms: dict[str, int] = {}
        while True:
            self._wake.clear()
            records = issuer_keys(self._store).challenge_records
            retry_ms = {record.value: retry_ms.get(record.value, 0) for record in records}
            for record in records:
                # The check needs the lock, because the CA may give the next order the same value.
                async with self._lock(record):
                    if record.value not in self._in_use.values() and retry_ms[record.value] <= self._clock.unix_ms():
                        retry_ms[record.value] = self._clock.unix_ms() + _DELETE_RETRY_MS
                        with suppress(StoreBusy, ProposalError):
                            await self._delete(record)
                        self._wake.set()
            with suppress(TimeoutError):
                async with asyncio.timeout(_DELETE_RETRY_MS / 1000 if records else None):
                    await self._wake.wait()

    async def _delete(self, record: ChallengeRecord) -> None:
        if error := (await self._step(DnsAction.DELETE, record)).error:
            if self._clock.unix_ms() - record.created_unix_ms < defaults.DNS_RECORD_KEPT_MS:
                return
            _log.warning("certificates.record_left", record=record.name, reason=error)
        await self._note(record, exists=False)

    async def _note(self, record: ChallengeRecord, *, exists: bool) -> None:
        def write(transaction: Transaction) -> None:
            keys = transaction.edit(IssuerKeys, KEYS_ID)
            records = [
                each for each in keys.challenge_records if (each.name, each.value) != (record.name, record.value)
            ]
            if exists:
                records.append(record)
            keys.ClearField("challenge_records")
            keys.challenge_records.extend(records[-defaults.DNS_RECORDS_KEPT :])
            transaction.update(keys)

        await self._store.update(write, reason="certificates")

    def _lock(self, record: ChallengeRecord) -> asyncio.Lock:
        """Returns the lock of a record's DNS zone.

        It serialises the changes to the zone, and ensures that a hanging zone occupies only one child process.
        """
        return self._locks.setdefault(record.zone, asyncio.Lock())

    def _zone(self, record: ChallengeRecord) -> DnsZone:
        return issuer_keys(self._store).dns_zones.get(record.zone) or DnsZone()

    async def _step(self, action: DnsAction, record: ChallengeRecord) -> DnsResult:
        zone = self._zone(record)
        if not zone.provider:
            return DnsResult(error=f"the zone {record.zone} was removed; add it with orch dns-zone create")
        options = dict(zone.options) if action in (DnsAction.CREATE, DnsAction.DELETE) else {}
        step = DnsStep(action, record.zone, zone.provider, options, record.name, record.value, list(zone.resolvers))
        async with self._processes:
            return await self.run_step(step)
