"""The leader service that maintains a TLS certificate for every routed host, and reports it in the host's services.

An ACME order takes time, can fail and counts against the CA's rate limits, but a host must be served at once. The work
therefore has two parts. First, a *visit* *settles* the host: it stores the best certificate that is available now, even
if that is only one from the local CA. Then, if an order is due, the host queues for one of a few child processes. Each
order is recorded in the store before it starts, so the rate limits apply across leader changes.
"""

import asyncio
import hashlib
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Final

from orch_consensus.errors import ProposalError
from orch_manager import background
from orch_manager.clock import Clock
from orch_manager.observability.metrics import ManagerMetrics
from orch_manager.route_certificates import decisions
from orch_manager.route_certificates.decisions import Wanted
from orch_manager.route_certificates.dns_orders import DnsOrders
from orch_manager.route_certificates.orders import Order, Outcome, run_order, thumbprint_of
from orch_manager.state.dns_zones import challenge_name, issuer_keys, zone_advice, zone_of
from orch_manager.state.queries import name_of
from orch_manager.state.routes import ingress_config, ingress_nodes
from orch_manager.store.changes import Event
from orch_manager.store.errors import StoreBusy, StoreError
from orch_manager.store.schema import StoreObject, copy_of
from orch_manager.store.store import Store
from orch_manager.store.tables import StoreReader, cluster_of
from orch_manager.store.transaction import Transaction
from orch_manager.store.watch import Resync, Watch
from orch_model.access.teams import first_word
from orch_model.cluster_settings import ACME_OFF
from orch_model.ingress.listing import certificate_ids
from orch_model.ingress.routes_and_ports import claimed_routes
from orch_model.ingress.syntax import is_local_host, is_wildcard
from orch_proto import defaults
from orch_proto.objects_pb2 import (
    NODE_STATE_DOWN,
    AcmeRecord,
    CertificateStatus,
    Cluster,
    HostCertificate,
    IssuerKeys,
    NewOrder,
    Secret,
    Service,
)
from orch_rpc.addresses import Address
from orch_rpc.certificates import Authority, new_authority, new_key, new_request
from orch_support import loggers
from orch_support.cancellation import TaskGroup

_log = loggers.get("certificates")
_HOSTS_PER_WRITE: Final = 32
_RETRY_MS: Final = 1000
_FAULT_RETRY_MS: Final = 60_000
#: The longest sleep of the main loop, which limits how long a jump of the clock goes unnoticed.
_LONGEST_WAIT_S: Final = 30.0
#: A function that edits a host's ACME record and the issuer's keys before the host is settled. Its third argument is
#: the Unix time of the transaction.
type _Edit = Callable[[AcmeRecord, IssuerKeys, int], None]


class Issuer:
    """Obtains and renews the certificates of routed hosts while this manager is the leader.

    It looks only at hosts whose routes or settings have changed, or for which a renewal or retry is due.

    Args:
        store: the cluster state.
        metrics: counts the orders.
        clock: the time source.
        directory: the default ACME directory URL, for a cluster that has not configured one.
    """

    def __init__(self, store: Store, metrics: ManagerMetrics, clock: Clock, directory: str) -> None:
        self._store = store
        self._metrics = metrics
        self._clock = clock
        self._directory = directory
        self.run_order = run_order
        self.dns = DnsOrders(store, clock)
        #: The Unix time in milliseconds of each host's next visit.
        self._due: dict[str, int] = {}
        #: The hosts that are queued for a request to the CA, in order, and the hosts whose request is running.
        self._waiting: dict[str, Wanted] = {}
        self._running: dict[str, Wanted] = {}
        self._wake = asyncio.Event()

    async def run(self) -> None:
        """Updates hosts' certificates as they become due and starts their ACME orders, until cancelled."""
        self._waiting, self._running = {}, {}
        with self._store.watch(Service, Cluster, IssuerKeys) as watch:
            self._visit_all()
            async with TaskGroup() as group:
                group.create_task(self._follow(watch))
                group.create_task(self.dns.delete_records())
                await background.repeat("certificates", partial(self._start_due, group), self._wake)

    async def _start_due(self, tasks: TaskGroup) -> float | None:
        """Updates the certificates that are due and starts their orders. Returns the seconds until more are due."""
        now_ms = self._clock.unix_ms()
        due = (host for host, due_ms in self._due.items() if due_ms <= now_ms)
        hosts = list(islice(due, _HOSTS_PER_WRITE))
        if hosts:
            await self._visit(hosts)
        while host := self._next_in_line():
            self._running[host] = self._waiting.pop(host)
            tasks.create_task(self._work(host))
        if hosts:
            return 0
        return min((min(self._due.values()) - now_ms) / 1000, _LONGEST_WAIT_S) if self._due else None

    async def retry(self, services: Iterable[Service]) -> bool:
        """Retries the failed certificate orders for the hosts of services that a user has just deployed.

        The backoff is cut short. Returns whether any of the hosts had a failed order.
        """
        routed = {route.host for service in services for route in claimed_routes(service)}
        if hosts := [host for host in sorted(routed) if self._record(host).error]:
            # The deploy itself has succeeded. If this write fails, the deploy merely shows the old error.
            with suppress(StoreError, ProposalError):
                await self._write(hosts, lambda record, _keys, now_ms: decisions.retry(record, now_ms))
            self._mark(hosts)
        return bool(hosts)

    # ---- visits --------------------------------------------------------------------------------------

    def _mark(self, hosts: Iterable[str], due_ms: int = 0) -> None:
        for host in hosts:
            self._due[host] = min(due_ms, self._due.get(host, due_ms))
            self._wake.set()

    def _visit_all(self) -> None:
        self._mark(item.id for item in self._store.all(HostCertificate))
        for service in self._store.all(Service):
            self._mark_service(service)

    def _mark_service(self, service: Service) -> None:
        routed = {route.host for route in claimed_routes(service)}
        reported = {status.host for status in service.certificates}
        self._mark(sorted(routed | reported))

    async def _follow(self, watch: Watch) -> None:
        async for event in watch:
            if isinstance(event, Resync) or _changes_settings(event):
                self._visit_all()
            elif event.kind is Service and _routing(event.old) != _routing(event.new):
                for service in (event.old, event.new):
                    if isinstance(service, Service):
                        self._mark_service(service)

    async def _visit(self, hosts: list[str]) -> None:
        for host in hosts:
            self._due.pop(host, None)
        try:
            now_ms = await self._write(hosts)
        except Exception as error:
            if isinstance(error, StoreBusy | ProposalError):
                _log.debug("certificates.save_failed", reason=error)
                await asyncio.sleep(_RETRY_MS / 1000)
                self._mark(hosts)
            elif len(hosts) > 1:  # Retry the hosts one by one, so that one broken host does not block the others.
                for host in hosts:
                    await self._visit([host])
            else:
                _log.exception("certificates.host_failed", error, host=hosts[0])
                self._mark(hosts, self._clock.unix_ms() + _FAULT_RETRY_MS)
            return
        for host in hosts:
            if (item := self._store.get(HostCertificate, host)) is not None:
                self._plan_next(item, now_ms)

    def _plan_next(self, item: HostCertificate, now_ms: int) -> None:
        """Schedules the next check of a host's certificate, and queues the host if a request to the ACME CA is due."""
        host = item.id
        wanted = self._wanted(self._store, host, issuer_keys(self._store))
        if wanted is None:
            self._mark([host], max(decisions.kept_until_ms(item.acme), now_ms + _FAULT_RETRY_MS))
            return
        if (due_ms := decisions.due_ms(item, wanted, now_ms)) is not None:
            self._mark([host], due_ms)
        needs_ca = _is_order_due(item, wanted, now_ms) or _is_check_due(item, wanted, now_ms)
        if needs_ca and host not in self._running:
            self._waiting[host] = wanted

    def _wanted(self, reader: StoreReader, host: str, keys: IssuerKeys) -> Wanted | None:
        """Returns how a host's certificate should be obtained, or None if the host has no routes."""
        services = [service for service in reader.find(Service, host=host) if not service.pending_delete]
        if not services:
            return None
        secret = reader.get(Secret, _certificate_id(services, host))
        config = ingress_config(reader)
        directory = config.acme_directory or self._directory
        if secret is not None or directory == ACME_OFF or is_local_host(host):
            return Wanted(secret)
        zone = zone_of(challenge_name(host), keys.dns_zones)
        settings = hashlib.sha256(f"{directory} {config.acme_email} ".encode() + config.acme_ca_pem)
        settings.update((cluster_of(reader).acme_eab_id + keys.acme_eab_key).encode())
        if zone:  # A change to any zone counts, because a CNAME may lead into another zone.
            settings.update(str(keys.dns_revision).encode())
        owner = min(service.team or first_word(name_of(service)) for service in services)
        orders = sorted(each.started_unix_ms for each in keys.new_orders if each.owner == owner)
        team = max(service.team for service in services)
        return Wanted(None, directory, settings.digest(), owner, orders, zone, team)

    async def _write(self, hosts: Collection[str], edit: _Edit | None = None) -> int:
        """Stores the best available certificate for each host, and copies the statuses into the hosts' services.

        All of this happens in one transaction, whose Unix time in milliseconds is returned. `edit`, if given, is
        applied to each host's ACME record first.
        """

        def write(transaction: Transaction) -> int:
            keys, cluster = copy_of(issuer_keys(transaction)), copy_of(transaction.all(Cluster)[0])
            for host in hosts:
                self._settle(transaction, host, keys, cluster, edit)
            if keys.local_ca_key_pem:
                transaction.save(keys)
                transaction.save(cluster)
            service_ids: set[str] = set()
            for host in hosts:
                service_ids.update(service.id for service in transaction.find(Service, host=host))
                # A service that has lost its route for the host still lists the certificate, and must be updated too.
                service_ids.update(service.id for service in transaction.find(Service, certificate=host))
            for service_id in sorted(service_ids):
                _report(transaction, service_id)
            return transaction.now_unix_ms

        return await self._store.update(write, reason="certificates", in_thread=True)

    def _settle(
        self, transaction: Transaction, host: str, keys: IssuerKeys, cluster: Cluster, edit: _Edit | None
    ) -> None:
        now_ms = transaction.now_unix_ms
        stored = transaction.get(HostCertificate, host)
        item = copy_of(stored or HostCertificate(id=host))
        if edit is not None and stored is not None:
            edit(item.acme, keys, now_ms)
        if (wanted := self._wanted(transaction, host, keys)) is not None:
            _create_keys(keys, cluster, now_ms)
            sign = partial(_sign, Authority(cluster.local_ca_pem, keys.local_ca_key_pem), host, now_ms)
            decisions.settle(item, wanted, decisions.describe(cluster.local_ca_pem).issuer, sign, now_ms)
        elif stored is None:
            return
        # The routes of a service that is being removed are still served.
        elif not transaction.find(Service, host=host):
            others = sum(each.id != host for each in transaction.find(HostCertificate, kept=True))
            decisions.shelve(item, now_ms, has_room=others < defaults.ACME_KEPT_CERTIFICATES)
            if decisions.kept_until_ms(item.acme) <= now_ms:
                transaction.delete(HostCertificate, host)
                return
        transaction.save(item)

    # ---- orders --------------------------------------------------------------------------------------

    def _record(self, host: str) -> AcmeRecord:
        return (self._store.get(HostCertificate, host) or HostCertificate()).acme

    def _next_in_line(self) -> str:
        """Returns the most urgent queued host that the concurrency limits allow to start, or "" if there is none.

        DNS-01 orders are slow, so they have separate limits, in total and for each zone.
        """
        running = Counter(wanted.zone for wanted in self._running.values())
        is_dns_full = len(self._running) - running[""] >= defaults.DNS_ORDERS_AT_ONCE

        def has_room(host: str) -> bool:
            if zone := self._waiting[host].zone:
                return not is_dns_full and running[zone] < defaults.DNS_ZONE_ORDERS_AT_ONCE
            return running[""] < defaults.ACME_ORDERS_AT_ONCE

        return min(filter(has_room, self._waiting), key=self._urgency, default="")

    def _urgency(self, host: str) -> tuple[int, bool, int]:
        """Returns the sort key of a host that is queued for the ACME CA. The lowest key goes first.

        Owners with the fewest running orders go first, so that owners share the child processes fairly. Next, renewals
        go before new certificates, and hosts that keep failing go last.
        """
        record = self._record(host)
        owners_orders = sum(each.owner == self._waiting[host].owner for each in self._running.values())
        return owners_orders, not record.pem, record.failures

    async def _work(self, host: str) -> None:
        due_ms = 0
        try:
            # The host's routes or the settings may have changed while it was queued.
            now_ms = await self._write([host])
            item = self._store.get(HostCertificate, host)
            wanted = self._wanted(self._store, host, issuer_keys(self._store))
            if item is not None and wanted is not None:
                if _is_order_due(item, wanted, now_ms):
                    await self._order(item, wanted)
                elif _is_check_due(item, wanted, now_ms):
                    await self._check(item, wanted)
        except (StoreBusy, ProposalError) as error:
            _log.debug("certificates.save_failed", reason=error)
            await asyncio.sleep(_RETRY_MS / 1000)
        except Exception as error:
            _log.exception("certificates.host_failed", error, host=host)
            due_ms = self._clock.unix_ms() + _FAULT_RETRY_MS
        self._running.pop(host, None)
        self._mark([host], due_ms)

    def _request(self, host: str, wanted: Wanted) -> partial[Order]:
        config, keys = ingress_config(self._store), issuer_keys(self._store)
        account = (keys.acme_account_key_pem.decode(), config.acme_ca_pem.decode(), config.acme_email)
        eab_id = cluster_of(self._store).acme_eab_id
        return partial(Order, host, wanted.directory, *account, eab_id=eab_id, eab_key=keys.acme_eab_key)

    def _is_still(self, host: str, wanted: Wanted) -> bool:
        """Returns whether a host's certificate should still be ordered from the CA and DNS zone in `wanted`."""
        now = self._wanted(self._store, host, issuer_keys(self._store))
        return now is not None and (now.directory, now.zone) == (wanted.directory, wanted.zone)

    async def _note_delay(self, host: str, reason: str) -> None:
        def note(record: AcmeRecord, _keys: IssuerKeys, _now_ms: int) -> None:
            record.delay = reason

        await self._write([host], note)

    async def _check(self, item: HostCertificate, wanted: Wanted) -> None:
        def note(record: AcmeRecord, _keys: IssuerKeys, now_ms: int) -> None:
            decisions.finish_check(record, outcome, now_ms)

        outcome = Outcome()
        # Record the check first, so that a full datastore cannot make the leader ask the CA again and again.
        await self._write([item.id], note)
        ask = self.dns.ask_ca if wanted.zone else self.run_order
        outcome = await ask(self._request(item.id, wanted)(check_pem=item.acme.pem.decode()))
        await self._write([item.id], note)

    async def _order(self, item: HostCertificate, wanted: Wanted) -> None:
        host = item.id
        is_new = not decisions.is_renewal(item.acme, wanted.directory)
        request = self._request(host, wanted)
        account_key_pem = issuer_keys(self._store).acme_account_key_pem

        def begin(record: AcmeRecord, keys: IssuerKeys, now_ms: int) -> None:
            recent = [
                each for each in keys.new_orders if now_ms - each.started_unix_ms < decisions.NEW_ORDERS_WINDOW_MS
            ]
            if not is_new or sum(each.owner == wanted.owner for each in recent) < defaults.ACME_NEW_ORDERS:
                decisions.begin(record, now_ms)
                recent += [NewOrder(owner=wanted.owner, started_unix_ms=now_ms)] if is_new else []
            keys.ClearField("new_orders")
            keys.new_orders.extend(recent)

        def finish(record: AcmeRecord, keys: IssuerKeys, now_ms: int) -> None:
            if outcome.error and not _is_in_progress(record, started_ms):
                return  # An earlier attempt at this write succeeded after all, and a failure must count only once.
            decisions.finish(record, outcome, wanted.directory, now_ms)
            # The settings changed during the order, so the backoff does not apply.
            if record.settings != wanted.settings:
                record.settings = b""
            entry = NewOrder(owner=wanted.owner, started_unix_ms=started_ms)
            if is_new and not outcome.is_opened and entry in keys.new_orders:
                keys.new_orders.remove(entry)  # The CA has not counted this order either.
            if outcome.is_account_closed and keys.acme_account_key_pem == account_key_pem:
                keys.acme_account_key_pem = b""  # The next order then creates a new account.
            if outcome.terms_url and keys.accepted_directory != wanted.directory:
                keys.accepted_directory = wanted.directory
                record.terms_url, record.terms_unix_ms = outcome.terms_url, now_ms

        started_ms = await self._write([host], begin)
        if not _is_in_progress(self._record(host), started_ms):
            return  # Concurrent orders have used up the owner's rate limit.
        if wanted.zone:
            is_wanted, on_delay = partial(self._is_still, host, wanted), partial(self._note_delay, host)
            outcome = await self.dns.order(request(uses_dns=True), wanted.team, is_wanted, on_delay)
        elif is_wildcard(host):
            outcome = Outcome(error=f"a wildcard needs its DNS zone; {zone_advice(host)}")
        elif nodes := _serving_nodes(self._store):
            wait_ms = defaults.ACME_NODE_WAIT_MS // (1 if is_new else 3)
            order = request(nodes=nodes, wait_ms=wait_ms, needs_node=is_new and not item.acme.failures)
            outcome = await self.run_order(order)
        else:
            outcome = Outcome(error="no node serves routes; see orch doctor")
        self._metrics.orders.labels("failed" if outcome.error else "ok").inc()
        if outcome.error:
            _log.warning("certificates.order_failed", host=host, reason=outcome.error)
        else:
            _log.info("certificates.issued", host=host, directory=wanted.directory)
        while True:  # Retry until the outcome is stored, because the CA rate-limits duplicates of a certificate.
            with suppress(StoreBusy, ProposalError):
                await self._write([host], finish)
                return
            await asyncio.sleep(_RETRY_MS / 1000)


def _is_in_progress(record: AcmeRecord, started_ms: int) -> bool:
    """Returns whether a host's latest unfinished ACME order is the order that started at `started_ms`."""
    return record.unfinished_unix_ms[-1:] == [started_ms]


def _is_order_due(item: HostCertificate, wanted: Wanted, now_ms: int) -> bool:
    return bool(wanted.directory) and item.status.next_attempt_unix_ms <= now_ms


def _is_check_due(item: HostCertificate, wanted: Wanted, now_ms: int) -> bool:
    """Returns whether it is time to ask the ACME CA again for the suggested renewal time of a host's certificate."""
    record = item.acme
    return (
        decisions.is_renewal(record, wanted.directory)
        and max(record.check_unix_ms, record.earliest_order_unix_ms) <= now_ms
    )


def _certificate_id(services: Sequence[Service], host: str) -> str:
    """Returns the ID of the secret with the user's own certificate for a host, or "" if no route names one.

    Routes in current specs take priority over routes that are only kept until a release ends.
    """
    declared = [
        route for service in services if not service.is_pending_removal for route in service.spec.endpoint.routes
    ]
    claimed = [route for service in services for route in claimed_routes(service)]
    return next(
        (route.certificate_id for route in declared + claimed if route.host == host and route.certificate_id), ""
    )


def _routing(service: StoreObject | None) -> object:
    """Returns a comparable summary of the parts of a service that its certificates depend on.

    The result is None for a service without routes.
    """
    if not isinstance(service, Service) or not claimed_routes(service):
        return None
    return (
        service.pending_delete,
        service.is_pending_removal,
        [(route.host, route.certificate_id) for route in claimed_routes(service)],
    )


def _changes_settings(event: Event) -> bool:
    old, new = event.old, event.new
    if isinstance(old, IssuerKeys) and isinstance(new, IssuerKeys):
        return (old.dns_revision, old.acme_eab_key) != (new.dns_revision, new.acme_eab_key)
    if not isinstance(old, Cluster) or not isinstance(new, Cluster):
        return False
    is_same_account = old.acme_eab_id == new.acme_eab_id
    return not is_same_account or (old.spec.ingress, old.local_ca_pem) != (new.spec.ingress, new.local_ca_pem)


def _serving_nodes(reader: StoreReader) -> tuple[str, ...]:
    nodes = (node for node in ingress_nodes(reader) if node.status.state != NODE_STATE_DOWN)
    return tuple(
        str(Address(node.status.address, defaults.HTTP_PORT)) for node in nodes if not node.description.route_problem
    )


def _create_keys(keys: IssuerKeys, cluster: Cluster, now_ms: int) -> None:
    """Creates the ACME account key and the local CA's root if they are missing, in `keys` and `cluster`.

    The root is also replaced if it would expire before a certificate that it signs now.
    """
    if not keys.acme_account_key_pem:
        keys.acme_account_key_pem = new_key()
        cluster.acme_thumbprint = thumbprint_of(keys.acme_account_key_pem)
    if decisions.describe(cluster.local_ca_pem).not_after_unix_ms < now_ms + defaults.LOCAL_CERTIFICATE_LIFETIME_MS:
        root = new_authority(cluster.id, now_unix_ms=now_ms, title="local CA")
        cluster.local_ca_pem, keys.local_ca_key_pem = root.certificate_pem, root.key_pem


def _sign(root: Authority, host: str, now_ms: int) -> bytes:
    key_pem, lifetime_ms = new_key(), defaults.LOCAL_CERTIFICATE_LIFETIME_MS
    return root.issue_route(new_request(key_pem), host, lifetime_ms=lifetime_ms, now_unix_ms=now_ms) + key_pem


def _report(transaction: Transaction, service_id: str) -> None:
    if (service := transaction.get(Service, service_id)) is None or service.pending_delete:
        return
    statuses = []
    for host, secret_id in sorted(certificate_ids(service).items()):
        if (item := transaction.get(HostCertificate, host)) is not None:
            statuses.append(CertificateStatus(certificate_id=secret_id))
            statuses[-1].MergeFrom(item.status)
    if statuses != list(service.certificates):
        service = copy_of(service)
        del service.certificates[:]
        service.certificates.extend(statuses)
        transaction.update(service)
