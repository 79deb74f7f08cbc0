"""The steps of a DNS challenge with PowerDNS and its web API. The host's own resolver does not see these zones."""

import asyncio
import os
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import dns.message
import dns.query
import pytest

from orch_manager.route_certificates.orders import DNS_VARIABLES, DnsAction, DnsResult, DnsStep, run_dns_step
from support.cluster.playground_driver import wait_for

#: Each test process has its own.
ADDRESS = "127.53.{}.{}".format(*divmod(os.getpid() % 65536, 256))
TOKEN = "hunter2"
SCHEMA = Path("/usr/share/pdns-backend-sqlite3/schema/schema.sqlite3.sql")
ZONES = {
    "example.com": [
        ("ns.example.com", "A", ADDRESS),
        ("*.home.example.com", "CNAME", "balancer.example.net"),
        ("_acme-challenge.evil.example.com", "CNAME", r"\027[2J\010.example.com"),
        ("_acme-challenge.own.example.com", "NS", "ns.example.com"),
    ],
    "_acme-challenge.own.example.com": [],
    # Nothing answers there, as behind a firewall.
    "example.org": [("ns.example.org", "A", "127.54.0.1")],
}


@pytest.fixture
def powerdns(tmp_path: Path) -> Iterator[None]:
    if shutil.which("pdns_server") is None or not SCHEMA.exists():
        pytest.skip("PowerDNS is missing (Debian: pdns-server, pdns-backend-sqlite3)")
    if not Path("/sys/class/net/unplugged").exists():
        pytest.skip("it uses port 53, so it needs tests/isolated.sh")
    with closing(sqlite3.connect(tmp_path / "zones")) as database, database:
        database.executescript(SCHEMA.read_text())
        database.execute("INSERT INTO tsigkeys (name, algorithm, secret) VALUES ('key', 'hmac-sha256', 'c2VjcmV0')")
        for zone, records in ZONES.items():
            number = database.execute("INSERT INTO domains (name, type) VALUES (?, 'NATIVE')", [zone]).lastrowid
            server = f"ns.example.{zone[-3:]}"
            rows = [(zone, "SOA", f"{server} {server} 1 60 60 60 60"), (zone, "NS", server), *records]
            insert = "INSERT INTO records (domain_id, name, type, content, ttl) VALUES (?, ?, ?, ?, 60)"
            database.executemany(insert, [(number, *row) for row in rows])
    options = (
        "--no-config --socket-dir=. --launch=gsqlite3 --gsqlite3-database=zones --security-poll-suffix= "
        f"--local-address={ADDRESS} --api --api-key={TOKEN} --webserver-address={ADDRESS} --webserver-port=853 "
        "--webserver-allow-from=127.0.0.0/8 --dnsupdate"
    )
    log = tmp_path / "log"
    with log.open("wb") as file, subprocess.Popen(["pdns_server", *options.split()], cwd=tmp_path, stderr=file) as pdns:
        try:
            wait_for(lambda: pdns.poll() or "ready to distribute" in log.read_text(), "PowerDNS to start", 60)
            assert pdns.poll() is None, log.read_text()
            yield
        finally:
            pdns.kill()


def run(action: DnsAction, host: str, value: str = "", zone: str = "example.com") -> DnsResult:
    options = {"AUTH_TOKEN": TOKEN, "PDNS_SERVER": f"http://{ADDRESS}:853"}
    step = DnsStep(action, zone, "powerdns", options, f"_acme-challenge.{host}", value, [ADDRESS])
    return asyncio.run(run_dns_step(step))


@pytest.mark.slow
@pytest.mark.usefixtures("powerdns")
def test_two_challenges_share_a_name_in_a_part_of_the_providers_zone() -> None:
    host = "shop.example.com"
    for action, value in ((DnsAction.CREATE, "apex"), (DnsAction.CREATE, "wildcard"), (DnsAction.DELETE, "wildcard")):
        assert run(action, host, value, zone=host) == DnsResult()
    (records,) = dns.query.tcp(dns.message.make_query(f"_acme-challenge.{host}", "TXT"), ADDRESS, 20).answer
    assert list(map(str, records)) == ['"apex"']


@pytest.mark.long
@pytest.mark.usefixtures("powerdns")
def test_a_wildcards_cname_is_ignored_and_a_hostile_one_is_escaped() -> None:
    assert run(DnsAction.FOLLOW, "home.example.com") == DnsResult()
    assert run(DnsAction.FOLLOW, "evil.example.com").alias == r"\027[2j\010.example.com"
    lagging = run(DnsAction.CONFIRM, "home.example.com", "value")
    assert "ns.example.com does not have" in lagging.error
    assert not lagging.may_be_stale


@pytest.mark.long
@pytest.mark.usefixtures("powerdns")
def test_a_challenge_can_be_a_zone_of_its_own_on_the_same_servers() -> None:
    host, zone = "own.example.com", "_acme-challenge.own.example.com"
    assert f"{zone} is a zone of its own" in run(DnsAction.FOLLOW, host).error
    for action in (DnsAction.FOLLOW, DnsAction.CREATE, DnsAction.CONFIRM):
        assert run(action, host, "value", zone) == DnsResult()


@pytest.mark.long
@pytest.mark.usefixtures("powerdns")
def test_the_resolver_stands_in_for_unreachable_name_servers() -> None:
    zone = "example.org"
    assert run(DnsAction.CONFIRM, zone, "value", zone).may_be_stale
    for action in (DnsAction.CREATE, DnsAction.CONFIRM):
        assert run(action, zone, "value", zone) == DnsResult()


@pytest.mark.long
@pytest.mark.usefixtures("powerdns")
def test_no_option_opens_a_file_and_no_refusal_quotes_one() -> None:
    for provider, options, reason in (
        ("googleclouddns", {"AUTH_SERVICE_ACCOUNT_INFO": "file::/hunter"}, "cannot name a file"),
        ("transip", {"LEXICON_TRANSIP_AUTH_API_KEY": "/hunter"}, "cannot name a file"),
        ("powerdns", {"PDNS_SERVER": "run/hunter.sock"}, "cannot name a file"),
        ("powerdns", {"PDNS_SERVER": f"http://{ADDRESS}:853", "AUTH_TOKEN": "hunter3"}, "HTTP 401"),
        ("powerdns", {"PDNS_SERVER": f"http://{ADDRESS}:853", "AUTH_TOKEN": "hunter\n2"}, "missing or wrong"),
        ("ddns", {"DDNS_SERVER": ADDRESS, "AUTH_TOKEN": "hunter:hunter:hunter"}, "missing or wrong"),
    ):
        step = DnsStep(DnsAction.SIGN_IN, "example.com", provider, options, resolvers=[ADDRESS])
        error = asyncio.run(run_dns_step(step)).error
        assert reason in error
        assert "hunter" not in error


@pytest.mark.long
@pytest.mark.usefixtures("powerdns")
def test_updates_by_rfc_2136_do_not_depend_on_bind() -> None:
    options = {"AUTH_TOKEN": "hmac-sha256:key:c2VjcmV0", "DDNS_SERVER": ADDRESS}
    for action in (DnsAction.SIGN_IN, DnsAction.CREATE, DnsAction.CONFIRM, DnsAction.DELETE):
        step = DnsStep(action, "example.com", "ddns", options, "_acme-challenge.example.com", "-a_b", [ADDRESS])
        assert asyncio.run(run_dns_step(step)) == DnsResult()


@pytest.mark.long
def test_the_list_of_public_suffixes_is_neither_downloaded_nor_stored(tmp_path: Path) -> None:
    script = (
        "import os, sys, tldextract\n"
        "sys.addaudithook(lambda event, _: event.startswith('socket.') and os._exit(1))\n"
        "assert tldextract.extract('www.example.co.uk').domain == 'example'"
    )
    subprocess.run(
        [sys.executable, "-c", script], env={"HOME": str(tmp_path), **DNS_VARIABLES}, cwd=tmp_path, check=True
    )
    assert not list(tmp_path.iterdir())
