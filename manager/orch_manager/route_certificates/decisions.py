"""Decides which certificate a routed host is served with, and when to order a new one from the ACME CA.

The functions do no I/O. They edit a host's `HostCertificate` or `AcmeRecord` in place, and the caller stores it.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from cryptography import x509
from cryptography.x509.oid import NameOID

from orch_manager.route_certificates.orders import Outcome
from orch_manager.state.own_certificates import read_own_certificate
from orch_proto import defaults
from orch_proto.objects_pb2 import CERTIFICATE_SOURCE_ACME as ACME
from orch_proto.objects_pb2 import CERTIFICATE_SOURCE_LOCAL as LOCAL
from orch_proto.objects_pb2 import CERTIFICATE_SOURCE_SECRET as SECRET
from orch_proto.objects_pb2 import AcmeRecord, CertificateStatus, HostCertificate, Secret

HOUR_MS: Final = 3_600_000
#: How long a failed validation counts against the hourly limit. An order is recorded when it starts but may fail at its
#: end, so the order timeout is added.
_VALIDATION_WINDOW_MS: Final = HOUR_MS + defaults.ACME_ORDER_TIMEOUT_MS
NEW_ORDERS_WINDOW_MS: Final = 3 * HOUR_MS
#: The minimum time between two orders for a host. A new leader repeats an unfinished order after this time.
_SPACING_MS: Final = 5000
_LONGEST_WAIT_MS: Final = 7 * 24 * HOUR_MS
_CHECK_MS: Final = 6 * HOUR_MS


class Wanted(NamedTuple):
    """How a host's certificate should be obtained, according to the host's routes and the cluster's settings.

    It comes from `secret` if the user has supplied one, else from the ACME `directory`, else from the local CA.
    """

    secret: Secret | None = None
    #: The URL of the ACME directory to order from, or "" if no certificate is ordered for the host.
    directory: str = ""
    #: A digest of the cluster's ACME settings. See `AcmeRecord.settings`.
    settings: bytes = b""
    #: Whose rate limit a new order counts against: the team, or else the first word of the service's name.
    owner: str = ""
    #: The Unix times in milliseconds at which the owner started its recent new orders, oldest first.
    owner_orders: Sequence[int] = ()
    #: The DNS zone through which the host is validated, or empty for HTTP-01.
    zone: str = ""
    team: str = ""

    @property
    def order_timeout_ms(self) -> int:
        """The timeout for one certificate order, which depends on whether it uses DNS-01 or HTTP-01."""
        return defaults.DNS_ORDER_TIMEOUT_MS if self.zone else defaults.ACME_ORDER_TIMEOUT_MS


def describe(pem: bytes) -> CertificateStatus:
    """Returns the issuer and validity period of the first certificate in a PEM chain, or an empty status for b""."""
    if not pem:
        return CertificateStatus()
    leaf = x509.load_pem_x509_certificate(pem)
    organisation = _issuer_attribute(leaf, NameOID.ORGANIZATION_NAME)
    name = _issuer_attribute(leaf, NameOID.COMMON_NAME)
    issuer = name if organisation in name or name.startswith("orch ") else f"{organisation} {name}"
    return CertificateStatus(
        issuer="".join(filter(str.isprintable, issuer.strip()[:100])),
        not_before_unix_ms=int(leaf.not_valid_before_utc.timestamp()) * 1000,
        not_after_unix_ms=int(leaf.not_valid_after_utc.timestamp()) * 1000,
    )


def _issuer_attribute(leaf: x509.Certificate, kind: x509.ObjectIdentifier) -> str:
    attributes = leaf.issuer.get_attributes_for_oid(kind)
    return str(attributes[0].value) if attributes else ""


def _renewal_ms(status: CertificateStatus) -> int:
    """Returns the Unix time at which a certificate should be renewed, which is when a third of its lifetime is left."""
    return status.not_after_unix_ms - (status.not_after_unix_ms - status.not_before_unix_ms) // 3


def is_renewal(record: AcmeRecord, directory: str) -> bool:
    """Returns whether an order would be a renewal, because the host has a certificate from this ACME directory.

    That certificate is unexpired if `settle` has run, since `settle` drops expired certificates.
    """
    return bool(record.pem) and record.directory == directory


def settle(item: HostCertificate, wanted: Wanted, local_ca: str, sign: Callable[[], bytes], now_ms: int) -> None:
    """Updates a host's record with the best certificate that is available now, and with the resulting status.

    The user's secret is preferred, then a certificate from an ACME CA, then one from the local CA. The status also says
    when the next order is due.

    Args:
        item: the host's record, which is modified in place.
        wanted: how the host's certificate should be obtained.
        local_ca: the name of the local CA's root.
        sign: returns a new certificate and key from the local CA.
        now_ms: the current Unix time.
    """
    record = item.acme
    error = ""
    _forget_the_past(record, now_ms)
    if wanted.directory and record.settings != wanted.settings:
        # Reset the backoff, because the earlier failures say nothing about the new settings.
        record.settings = wanted.settings
        record.error, record.failures = "", 0
        record.retry_unix_ms = record.earliest_order_unix_ms = record.check_unix_ms = 0
    if wanted.secret is not None and item.secret_id != wanted.secret.id:
        try:
            item.pem = read_own_certificate(wanted.secret.spec.data, item.id).pem
            item.secret_id = wanted.secret.id
        except ValueError as problem:
            error = f"secret {wanted.secret.spec.annotations.name} {problem}"
    if wanted.secret is not None and not error:
        source = SECRET
    # Even a certificate from a previous ACME directory is better than the local CA's.
    elif wanted.directory and record.pem:
        source = ACME
        item.pem = record.pem
        item.secret_id = ""
    else:
        source = LOCAL
        old = item.status
        is_from_local_ca = old.source == LOCAL and old.issuer == local_ca
        is_fresh = old.not_before_unix_ms <= now_ms < _renewal_ms(old)
        if not (is_from_local_ca and is_fresh):
            item.pem = sign()
        item.secret_id = ""
    status = describe(item.pem)
    status.host, status.source, status.error = item.id, source, error
    status.is_provisional = bool(error or (wanted.directory and not is_renewal(record, wanted.directory)))
    status.next_attempt_unix_ms = _renewal_ms(status) if source == LOCAL else 0
    if wanted.directory:
        _plan_order(item, status, wanted, now_ms)
    item.status.CopyFrom(status)


def _forget_the_past(record: AcmeRecord, now_ms: int) -> None:
    if record.pem and describe(record.pem).not_after_unix_ms <= now_ms:
        record.pem, record.suggested_unix_ms = b"", 0
    # `min` corrects times that lie in the future because the clock was set back.
    for times in (record.failed_unix_ms, record.unfinished_unix_ms):
        recent = [min(each, now_ms) for each in times if now_ms - each < _VALIDATION_WINDOW_MS]
        if recent != times:
            times[:] = recent
    # No wait is this long, so the clock must have been ahead.
    if max(record.retry_unix_ms, record.earliest_order_unix_ms) > now_ms + _LONGEST_WAIT_MS:
        record.retry_unix_ms = record.earliest_order_unix_ms = 0


def _plan_order(item: HostCertificate, status: CertificateStatus, wanted: Wanted, now_ms: int) -> None:
    """Sets the time of a host's next ACME order in `status`: the earliest that the backoff and rate limits allow.

    The last error, or the rate limit that delays the order, is copied into the status too.
    """
    record = item.acme
    limit = ""
    earliest_ms = [
        record.retry_unix_ms,
        record.earliest_order_unix_ms,
        min(item.meta.created_at_unix_ms or now_ms, now_ms),
    ]
    used = sorted([*record.failed_unix_ms, *record.unfinished_unix_ms])
    if len(used) >= defaults.ACME_FAILED_VALIDATIONS:
        earliest_ms.append(used[-defaults.ACME_FAILED_VALIDATIONS] + _VALIDATION_WINDOW_MS)
        limit = f"{len(used)} orders have failed or were interrupted within an hour"
    recent = [each for each in wanted.owner_orders if now_ms - each < NEW_ORDERS_WINDOW_MS]
    if is_renewal(record, wanted.directory):
        earliest_ms.append(min(_renewal_ms(status), record.suggested_unix_ms or status.not_after_unix_ms))
    elif len(recent) >= defaults.ACME_NEW_ORDERS:
        earliest_ms.append(recent[-defaults.ACME_NEW_ORDERS] + NEW_ORDERS_WINDOW_MS)
        limit = (
            f"the limit of {defaults.ACME_NEW_ORDERS} new orders in 3 hours per team or stack name prefix was reached"
        )
    may_be_running = now_ms < max(record.unfinished_unix_ms, default=0) + wanted.order_timeout_ms
    if may_be_running:
        limit = ""  # The order that reached the limit may still succeed.
        status.delay = record.delay
    status.error = record.error or limit
    status.failures = record.failures
    status.next_attempt_unix_ms = max(earliest_ms)
    status.terms_url, status.terms_unix_ms = record.terms_url, record.terms_unix_ms


def due_ms(item: HostCertificate, wanted: Wanted, now_ms: int) -> int | None:
    """Returns the next Unix time at which a host must be settled again even if nothing changes, or None.

    Examples are a certificate's expiry, a renewal, and the end of a backoff.
    """
    record, status = item.acme, item.status
    times = [describe(record.pem).not_after_unix_ms, status.next_attempt_unix_ms]
    if status.source == LOCAL:
        times.append(_renewal_ms(status))
    if wanted.directory:
        times.append(record.check_unix_ms)
    times += [each + wanted.order_timeout_ms for each in record.unfinished_unix_ms]
    return min((each for each in times if each > now_ms), default=None)


def shelve(item: HostCertificate, now_ms: int, *, has_room: bool) -> None:
    """Strips the record of a host that no longer has routes down to what is useful if the routes return.

    That is the host's rate limit history and, if `has_room` is true, its ACME certificate.
    """
    _forget_the_past(item.acme, now_ms)
    if not has_room:
        item.acme.pem = b""
    item.pem = item.acme.pem
    item.secret_id = item.acme.terms_url = ""
    item.ClearField("status")


def kept_until_ms(record: AcmeRecord) -> int:
    """Returns the Unix time until which the record of a host without routes must be kept.

    After that time, its ACME certificate has expired and none of its rate limits applies any more.
    """
    limits_ms = [each + _VALIDATION_WINDOW_MS for each in (*record.failed_unix_ms, *record.unfinished_unix_ms)]
    return max(describe(record.pem).not_after_unix_ms, record.earliest_order_unix_ms, *limits_ms)


def begin(record: AcmeRecord, now_ms: int) -> None:
    """Records an ACME order before it starts, so that it counts towards the rate limits even if the leader dies."""
    record.unfinished_unix_ms.append(now_ms)
    record.earliest_order_unix_ms = now_ms + _SPACING_MS
    record.terms_url = record.delay = ""


def finish(record: AcmeRecord, outcome: Outcome, directory: str, now_ms: int) -> None:
    """Records the outcome of a host's latest ACME order: the new certificate, or the error and a backoff."""
    issued, error = describe(outcome.pem.encode()), outcome.error
    record.delay = ""
    if not error and issued.not_after_unix_ms > now_ms:
        # The host has passed validation, so interrupted orders do not count as failed validations.
        del record.unfinished_unix_ms[:]
        record.pem = outcome.pem.encode()
        record.directory = directory
        record.error, record.failures = "", 0
        record.suggested_unix_ms = 0
        record.check_unix_ms = now_ms + _CHECK_MS
        # A minimum wait prevents a tight renewal loop.
        record.retry_unix_ms = now_ms + min(HOUR_MS, (issued.not_after_unix_ms - now_ms) // 2)
        return
    del record.unfinished_unix_ms[-1:]
    if outcome.is_unvalidated or not error:
        record.failed_unix_ms.append(now_ms)
    first_ms = defaults.ACME_VALIDATION_RETRY_MS if outcome.is_opened else defaults.ACME_RETRY_MS
    delay_ms = min(first_ms << min(record.failures, 8), defaults.ACME_LONGEST_RETRY_MS)
    if record.pem:  # Shorten the backoff to allow a few more attempts before the current certificate expires.
        delay_ms = min(delay_ms, (describe(record.pem).not_after_unix_ms - now_ms) // 3)
    record.error = error or "the CA's certificate has already expired; check the managers' clocks"
    record.failures += 1
    record.retry_unix_ms = now_ms + delay_ms
    record.earliest_order_unix_ms = max(
        record.earliest_order_unix_ms, now_ms + min(outcome.retry_after_ms, _LONGEST_WAIT_MS)
    )


def finish_check(record: AcmeRecord, outcome: Outcome, now_ms: int) -> None:
    """Records the renewal time that the CA suggests for a certificate, and when to ask the CA again.

    This is ACME Renewal Information (RFC 9773, section 4.3).
    """
    record.suggested_unix_ms = outcome.suggested_unix_ms or record.suggested_unix_ms
    record.check_unix_ms = now_ms + min(max(outcome.retry_after_ms or _CHECK_MS, HOUR_MS), 24 * HOUR_MS)


def retry(record: AcmeRecord, now_ms: int) -> None:
    """Ends a host's backoff after failed ACME orders, so that the order is retried.

    If the rate limits allow an order at once, the last error is cleared too, so that a deploy waits for the new result.
    """
    record.retry_unix_ms = 0
    _forget_the_past(record, now_ms)
    is_allowed = len(record.failed_unix_ms) + len(record.unfinished_unix_ms) < defaults.ACME_FAILED_VALIDATIONS
    if is_allowed and record.earliest_order_unix_ms <= now_ms + _SPACING_MS:
        record.error = ""
