"""Which certificate a host gets and when it is ordered, and which settings are accepted."""

import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

from orch_manager.route_certificates import decisions
from orch_manager.route_certificates.decisions import HOUR_MS, Wanted
from orch_manager.route_certificates.orders import Outcome
from orch_model.cluster_settings import cluster_problems
from orch_proto.objects_pb2 import CERTIFICATE_SOURCE_ACME, CERTIFICATE_SOURCE_LOCAL, HostCertificate, Secret
from orch_proto.specs_pb2 import ClusterSpec, IngressConfig
from orch_rpc import certificates

NOW_MS, HOST = int(time.time()) * 1000, "shop.example.com"
ROOT = certificates.new_authority("cluster", now_unix_ms=NOW_MS, title="local CA")
ORDERED = Wanted(directory="https://ca.example/dir", settings=b"1")
WRONG_DNS = Outcome(error="wrong", is_opened=True, is_unvalidated=True)


def issued(host: str = HOST, lifetime_ms: int = 100 * HOUR_MS) -> bytes:
    key = certificates.new_key()
    return ROOT.issue_route(certificates.new_request(key), host, lifetime_ms=lifetime_ms, now_unix_ms=NOW_MS) + key


def settle(item: HostCertificate, wanted: Wanted = ORDERED, now_ms: int = NOW_MS) -> HostCertificate:
    decisions.settle(item, wanted, decisions.describe(ROOT.certificate_pem).issuer, issued, now_ms)
    return item


def attempt(item: HostCertificate, outcome: Outcome, now_ms: int = NOW_MS) -> int:
    """Returns the time of the next attempt."""
    decisions.begin(settle(item, now_ms=now_ms).acme, now_ms)
    decisions.finish(item.acme, outcome, ORDERED.directory, now_ms)
    return settle(item, now_ms=now_ms).status.next_attempt_unix_ms


@pytest.mark.needs("openssl")
@pytest.mark.parametrize("host", ["a.test", ".".join(["a" * 60] * 3) + ".internal"], ids=["short", "long"])
def test_strict_clients_accept_the_local_ca(host: str, tmp_path: Path) -> None:
    (tmp_path / "root").write_bytes(ROOT.certificate_pem)
    strict = ["-x509_strict", "-purpose", "sslserver", "-verify_hostname", host, "-CAfile", str(tmp_path / "root")]
    subprocess.run(["openssl", "verify", *strict], input=issued(host), check=True, capture_output=True)


@pytest.mark.parametrize(
    ("outcome", "delays_s"),
    [(WRONG_DNS, [900, 1800, 3600, 7200, 14400, 21600, 21600]), (Outcome(error="down"), [15, 30, 60, 120, 240, 480])],
)
def test_the_delay_doubles(outcome: Outcome, delays_s: list[int]) -> None:
    item, now_ms = HostCertificate(id=HOST), NOW_MS
    for delay_s in delays_s:
        assert attempt(item, outcome, now_ms) == (now_ms := now_ms + delay_s * 1000)
    assert settle(item, ORDERED._replace(settings=b"2"), now_ms - 1).status.next_attempt_unix_ms < now_ms


def test_a_success_does_not_forgive_failed_validations() -> None:
    item = HostCertificate(id=HOST)
    for outcome in (WRONG_DNS, WRONG_DNS, WRONG_DNS, Outcome(pem=issued().decode())):
        attempt(item, outcome)
    assert attempt(item, WRONG_DNS) > NOW_MS + HOUR_MS
    assert len(item.acme.failed_unix_ms) == 4


def test_a_wrong_clock_causes_no_flood_of_orders() -> None:
    """A certificate may be due, or have expired, when it arrives."""
    assert attempt(HostCertificate(id=HOST), Outcome(pem=issued(lifetime_ms=600_000).decode())) == NOW_MS + 300_000
    item = HostCertificate(id=HOST)
    assert attempt(item, Outcome(pem=issued(lifetime_ms=-1000).decode(), is_opened=True)) == NOW_MS + 900_000
    assert "clocks" in item.status.error


def test_an_unusable_secret_leaves_the_host_with_the_local_ca() -> None:
    item, secret = HostCertificate(id=HOST), Secret(id="s")
    attempt(item, Outcome(pem=issued().decode()))
    status = settle(item, Wanted(secret)).status
    assert (status.source, status.is_provisional) == (CERTIFICATE_SOURCE_LOCAL, True)
    assert status.error.endswith("has no certificate in PEM format")
    assert settle(item).status.source == CERTIFICATE_SOURCE_ACME


@pytest.mark.parametrize(
    "settings",
    [
        {"acme_directory": "http://ca.example/dir"},
        {"acme_directory": "https://user:password@ca.example/dir"},
        {"acme_directory": "https://ca.example/dir\n"},
        {"acme_ca_pem": b"text"},
        {"acme_ca_pem": ROOT.certificate_pem + ROOT.key_pem},
        {"acme_email": "a@example.com,b@example.com"},
        {"trusted_proxies": ["10.0.0.1/8"]},
        {"trusted_proxies": ["fe80::1%a;b"]},
        {"constraints": ["edge"]},
    ],
    ids=lambda settings: next(iter(settings)),
)
def test_invalid_settings_are_refused(settings: dict[str, Any]) -> None:
    assert len(list(cluster_problems(ClusterSpec(ingress=IngressConfig(**settings))))) == 1


def test_valid_settings_are_accepted() -> None:
    config = IngressConfig(
        acme_directory="https://[2001:db8::1]:14000/dir",
        acme_ca_pem=b"# A bundle may have comments\n" + ROOT.certificate_pem * 2,
        acme_email="o'neil+ca@example.com",
        trusted_proxies=["10.0.0.0/8", "192.0.2.1", "2001:db8::/32"],
        constraints=["node.labels.edge==true"],
    )
    assert not list(cluster_problems(ClusterSpec(ingress=config)))


def test_a_clock_that_was_far_ahead_does_not_block_orders() -> None:
    item = HostCertificate(id=HOST)
    attempt(item, WRONG_DNS, NOW_MS + 1000 * HOUR_MS)
    assert settle(item).status.next_attempt_unix_ms == NOW_MS
