"""The ordering process against a real ACME server on loopback."""

import asyncio
import json
import os
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
import requests
from acme import client, messages
from josepy.jwa import ES256
from josepy.jwk import JWK

from orch_manager.route_certificates.acme_client import _Network, _reason
from orch_manager.route_certificates.orders import Order, Outcome, run_order, thumbprint_of
from orch_manager.state.own_certificates import read_own_certificate
from orch_rpc.certificates import new_authority, new_key, new_request
from support.cluster.pebble import self_signed
from support.cluster.playground_driver import wait_for
from support.free_ports import free_ports

KEY = new_key()


class Responder(BaseHTTPRequestHandler):
    """Answers challenges like a node, except for the host wrong.example.com, and other paths from `answers`."""

    answers: dict[str, tuple[int, dict[str, str], object]] = {}  # noqa: RUF012
    #: How many challenges to fail, as a node does before it has the route.
    not_ready = 0

    def do_GET(self) -> None:
        status, headers, document = self.answers.get(self.path.split("/")[1], (200, {}, None))
        body = json.dumps(document) if document else f"{self.path.rpartition('/')[2]}.{thumbprint_of(KEY)}"
        if Responder.not_ready or self.headers["Host"].startswith("wrong."):
            Responder.not_ready, status, body = max(0, Responder.not_ready - 1), 404, "none"
        self.send_response(status)
        for name, value in {"Content-Length": str(len(body)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body.encode())

    def log_message(self, *_args: Any) -> None:
        pass


@dataclass(frozen=True)
class Authority:
    order: Order
    folder: Path
    dns_url: str
    responder_url: str

    def ask(self, **changes: Any) -> Outcome:
        return asyncio.run(run_order(replace(self.order, **changes)))


@pytest.fixture(scope="module")
def ca(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Authority]:
    """Pebble, which rejects a fifth of the nonces and reuses every authorisation."""
    if shutil.which("pebble-challtestsrv") is None:
        pytest.skip("pebble is missing (Debian: pebble)")
    folder, first = tmp_path_factory.mktemp("pebble"), free_ports(4)
    acme, dns, dns_management, node = (f"127.0.0.1:{first + number}" for number in range(4))
    self_signed(folder / "server.pem", folder / "server.key", "IP:127.0.0.1")
    settings = {"listenAddress": acme, "certificate": "server.pem", "privateKey": "server.key", "httpPort": first + 3}
    (folder / "pebble.json").write_text(json.dumps({"pebble": settings}))
    env = {"PEBBLE_VA_NOSLEEP": "1", "PEBBLE_WFE_NONCEREJECT": "20", "PEBBLE_AUTHZREUSE": "100"}
    unused = ("-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv6=")
    with ExitStack() as stack:
        log = stack.enter_context((folder / "log").open("wb"))
        for command in (
            ("pebble-challtestsrv", *unused, f"-dns01={dns}", f"-management={dns_management}"),
            ("pebble", "-config=pebble.json", f"-dnsserver={dns}"),
        ):
            process = subprocess.Popen(command, cwd=folder, env=os.environ | env, stdout=log, stderr=log)
            stack.enter_context(process)
            stack.callback(process.kill)
        server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", first + 3), Responder))
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        stack.callback(server.shutdown)

        def is_listening() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", first)) == 0

        wait_for(is_listening, "pebble to start")
        ca_pem = (folder / "server.pem").read_text()
        order = Order("shop.example.com", f"https://{acme}/dir", KEY.decode(), ca_pem, nodes=(node,), wait_ms=20_000)
        yield Authority(order, folder, f"http://{dns_management}", f"http://{node}")


def test_an_order_waits_for_the_nodes_and_gets_a_certificate(ca: Authority) -> None:
    Responder.not_ready = 2
    outcome = ca.ask(host=(host := f"{'a' * 60}.long.example.com"))
    assert (outcome.error, outcome.is_unvalidated) == ("", False)
    assert outcome.terms_url
    assert read_own_certificate(outcome.pem.encode(), host).pem.count(b"BEGIN CERTIFICATE") == 2


@pytest.mark.long
def test_authorisations_are_reused_and_the_address_follows(ca: Authority) -> None:
    for email in ("a@example.com", "b@example.com", ""):
        outcome = ca.ask(email=email)
        assert not outcome.error
    assert (ca.folder / "log").read_text().count("POST /my-account/") >= 2
    check = ca.ask(check_pem=outcome.pem)
    assert (check.error, check.pem) == ("", "")


@pytest.mark.long
def test_failed_validations_say_what_to_do(ca: Authority) -> None:
    for path, document in (
        ("add-a", {"host": "closed.example.com", "addresses": ["127.0.0.7"]}),
        ("set-servfail", {"host": "unknown.example.com"}),
    ):
        requests.post(f"{ca.dns_url}/{path}", json=document, timeout=20).raise_for_status()
    for name, reason in (
        ("closed", "the CA could not connect to 127.0.0.7:80"),
        ("unknown", "the CA could not resolve the name"),
        ("wrong", "another server answered the CA"),
    ):
        outcome = ca.ask(host=f"{name}.example.com", wait_ms=0)
        assert outcome.error.startswith(reason)
        assert "point the name at a node and open port 80" in outcome.error
        assert outcome.is_unvalidated


@pytest.mark.parametrize("detail", ["2001:db8::7: Fetching http://a.example/: 404", "dial tcp [2001:db8::7]:80: no"])
def test_a_forgotten_ipv6_address_is_named(detail: str) -> None:
    """CAs prefer IPv6, so the order fails although the user's own checks over IPv4 succeed."""
    reason = _reason(messages.Error.with_code("connection", detail=detail), Order("a.example", "", ""))
    assert reason.startswith("the CA could not connect to [2001:db8::7]:80 (the name's AAAA record); point")


@pytest.mark.long
def test_a_deactivated_account_is_recognised(ca: Authority) -> None:
    key = new_key()
    network = _Network(JWK.load(key), alg=ES256, verify_ssl=str(ca.folder / "server.pem"))  # type: ignore[arg-type]
    acme = client.ClientV2(client.ClientV2.get_directory(ca.order.directory, network), network)
    acme.deactivate_registration(acme.new_account(messages.NewRegistration.from_data(terms_of_service_agreed=True)))
    assert ca.ask(account_key_pem=key.decode(), wait_ms=0).is_account_closed
    assert not ca.ask(host="wrong.example.com", wait_ms=0).is_account_closed


@pytest.mark.long
def test_other_failures_cost_no_validation(ca: Authority, monkeypatch: pytest.MonkeyPatch) -> None:
    closed = f"127.0.0.1:{free_ports()}"
    outcomes = {
        "no node answers on port 80": ca.ask(nodes=(closed,), wait_ms=300, needs_node=True),
        "connection refused; check the managers' network": ca.ask(directory=f"https://{closed}/dir"),
        "is not trusted, has expired or is for another host; check --acme-ca-file": ca.ask(ca_pem=""),
        "answered with HTTP 404": ca.ask(directory=f"{ca.order.directory}ectory"),
    }
    for name in ("no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    for name in ("http_proxy", "https_proxy"):
        monkeypatch.setenv(name, f"http://{closed}")
    outcomes["connection refused"] = ca.ask(needs_node=True)  # the CA is asked through the proxy, but not the node
    for reason, outcome in outcomes.items():
        assert reason in outcome.error
        assert not outcome.is_opened


@pytest.mark.long
@pytest.mark.parametrize("as_date", [False, True])
def test_a_rate_limit_is_passed_on_without_control_characters(ca: Authority, *, as_date: bool) -> None:
    """Pebble has no limits."""
    problem = {"type": "urn:ietf:params:acme:error:rateLimited", "detail": "too\x1b[2J\nmany {x}" + "!" * 9999}
    retry_after = formatdate(time.time() + 7200, usegmt=True) if as_date else "7200"
    Responder.answers["limited"] = 429, {"Retry-After": retry_after}, problem
    outcome = ca.ask(directory=f"{ca.responder_url}/limited")
    assert outcome.error.startswith("the CA's rate limit was reached: too [2J many {x}!")
    assert len(outcome.error) < 500
    assert round(outcome.retry_after_ms / 3_600_000) == 2


@pytest.mark.long
def test_the_cas_renewal_window_is_passed_on(ca: Authority) -> None:
    """Debian 12's pebble has no renewal information."""
    now_ms, as_json = int(time.time()) * 1000, {"Content-Type": "application/json"}
    directory = requests.get(ca.order.directory, verify=str(ca.folder / "server.pem"), timeout=20).json()
    window = {"start": "2033-05-18T03:33:20Z", "end": "2033-05-18T03:33:21Z"}
    Responder.answers["dir"] = 200, as_json, directory | {"renewalInfo": f"{ca.responder_url}/ari"}
    Responder.answers["ari"] = 200, as_json | {"Retry-After": "7200"}, {"suggestedWindow": window}
    root = new_authority("test", now_unix_ms=now_ms)
    pem = root.issue_route(new_request(KEY), "shop.example.com", lifetime_ms=10**9, now_unix_ms=now_ms) + KEY
    outcome = ca.ask(directory=f"{ca.responder_url}/dir", check_pem=pem.decode())
    assert (outcome.error, round(outcome.suggested_unix_ms, -4)) == ("", 2_000_000_000_000)
    assert round(outcome.retry_after_ms / 3_600_000) == 2


@pytest.mark.slow
def test_a_node_that_answers_for_ever_does_not_stall_the_order(ca: Authority) -> None:
    done = threading.Event()

    def drip() -> None:
        with suppress(OSError), listener.accept()[0] as connection:
            for _ in range(100):
                connection.sendall(b"H")
                if done.wait(0.2):
                    return
            done.set()

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=drip, daemon=True).start()
        outcome = ca.ask(nodes=(f"127.0.0.1:{listener.getsockname()[1]}", *ca.order.nodes), wait_ms=300)
        assert (outcome.error, done.is_set()) == ("", False)
        done.set()
