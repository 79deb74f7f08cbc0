"""The ACME client: a child process of the leader that carries out one certificate `Order`.

It reads the `Order` from standard input and prints the `Outcome`, both as JSON.
"""

import ctypes
import datetime as dt
import json
import os
import re
import secrets
import sys
import threading
import time
from collections import deque
from contextlib import closing, suppress
from dataclasses import asdict
from email.utils import parsedate_to_datetime
from http.client import HTTPConnection, HTTPException
from typing import Any, Final, override

import requests
from acme import challenges, client, crypto_util, errors, messages
from josepy.jwa import ES256
from josepy.jwk import JWK

from orch_manager.children import network_reason, prepare_child
from orch_manager.route_certificates.orders import Order, Outcome, thumbprint_of
from orch_manager.state.own_certificates import read_own_certificate
from orch_proto import defaults
from orch_rpc.certificates import new_key

_NONCE_ATTEMPTS: Final = 5
_ANSWER_TIMEOUT_S: Final = 15
_POLL_S: Final = 0.2
_SELF_CHECKS_AT_ONCE: Final = 32
_TEXT_LENGTH: Final = 300
_POINT: Final = f"point the name at a node and open port {defaults.HTTP_PORT}"
#: Messages for the user, by the type of the CA's error (RFC 8555, section 6.7). `{detail}` is the CA's own text.
_PROBLEMS: Final = {
    "connection": "the CA could not connect to {address}; " + _POINT + " (the CA says: {detail})",
    "dns": "the CA could not resolve the name; " + _POINT + " (the CA says: {detail})",
    "unauthorized": "another server answered the CA at {address}; " + _POINT + " (the CA says: {detail})",
    "caa": "the domain's CAA records do not allow this CA; add one for it (the CA says: {detail})",
    "rateLimited": "the CA's rate limit was reached: {detail}",
    "rejectedIdentifier": "the CA rejects the name; use one in .internal, or your own certificate ({detail})",
    "invalidContact": "the CA rejects the email address; change it with orch cluster update --acme-email ({detail})",
}
_RECORD_PROBLEM: Final = (
    "the CA did not find the TXT record; check that it sees the same name servers as the managers "
    "(the CA says: {detail})"
)
_BINDING_ADVICE: Final = "set it with orch cluster update --acme-eab-id ID --acme-eab-key-file FILE"


class _OrderError(Exception):
    """A failed order, with a message for the user that gives the reason and advice."""


class _Network(client.ClientNetwork):
    """The ACME library's HTTP client, extended to retry repeated `badNonce` errors and to record `Retry-After`."""

    retry_after_ms = 0

    @override
    def post(self, *args: Any, **kwargs: Any) -> requests.Response:
        for _ in range(_NONCE_ATTEMPTS):
            try:
                return super().post(*args, **kwargs)
            except messages.Error as error:
                if error.code != "badNonce":
                    raise
        return super().post(*args, **kwargs)

    def note(self, response: requests.Response, **_options: Any) -> None:
        if not response.ok and (text := response.headers.get("Retry-After")):
            with suppress(ValueError):  # The header is parsed here because the library misreads dates outside UTC.
                seconds = int(text) if text.isdigit() else parsedate_to_datetime(text).timestamp() - time.time()
                self.retry_after_ms = round(seconds * 1000)


def _plain(text: object) -> str:
    """Sanitises untrusted text, such as a CA's error, into one short line of printable ASCII."""
    return " ".join(re.sub(r"[^ -~]", " ", str(text)).split())[:_TEXT_LENGTH]


def _wait_for_nodes(order: Order, thumbprint: str) -> None:
    """Waits until the ingress nodes answer a test HTTP-01 challenge, before the CA is asked to send the real one.

    A firewall may hide nodes from the leader, so a node that does not answer normally only delays the order by
    `order.wait_ms`.

    Raises:
        _OrderError: no node answered, and `order.needs_node` is set.
    """
    deadline_s = time.monotonic() + order.wait_ms / 1000
    token = secrets.token_urlsafe(32)
    expected = f"{token}.{thumbprint}".encode()
    answered = threading.Event()

    waiting = deque(order.nodes)

    def ask(node: str, preamble: bytes = b"") -> bool:
        try:
            with closing(HTTPConnection(node, timeout=2)) as connection:
                connection.send(preamble)
                connection.request("GET", f"/.well-known/acme-challenge/{token}", headers={"Host": order.host})
                with connection.getresponse() as response:
                    return response.read(len(expected)) == expected
        except ConnectionResetError:
            # A node hangs up if the leader's address is in a range from which it expects the PROXY protocol.
            return not preamble and ask(node, b"PROXY UNKNOWN\r\n")
        except OSError, HTTPException:
            return False

    def ask_round_robin() -> None:
        with suppress(IndexError):  # The queue is empty, so no node is left to ask.
            while time.monotonic() < deadline_s:
                node = waiting.popleft()
                if ask(node):
                    answered.set()
                else:
                    waiting.append(node)
                    time.sleep(_POLL_S)

    # A socket timeout does not end a response that trickles in slowly, so these are daemon threads that can be
    # abandoned.
    threads = [threading.Thread(target=ask_round_robin, daemon=True) for _ in order.nodes[:_SELF_CHECKS_AT_ONCE]]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(max(0, deadline_s - time.monotonic()))
    if order.needs_node and not answered.is_set():
        raise _OrderError(f"no node answers on port {defaults.HTTP_PORT}; see orch doctor")


def _register(acme: client.ClientV2, key: JWK, order: Order, wanted: messages.NewRegistration) -> None:
    """Registers a new ACME account, with an external account binding if one is configured or required.

    Raises:
        ConflictError: the key already has an account, whose URL is in the error.
        _OrderError: the binding is missing, or the CA rejects it.
    """
    if not order.eab_id and not acme.external_account_required():
        acme.new_account(wanted)
        return
    try:  # Look for an existing account first, because a binding may be valid for only one use.
        acme.new_account(messages.NewRegistration(only_return_existing=True))
    except messages.Error as error:
        if error.code != "accountDoesNotExist":
            raise
    if not order.eab_id:
        raise _OrderError(f"the CA requires an external account binding; {_BINDING_ADVICE}")
    binding = messages.ExternalAccountBinding.from_data(key.public_key(), order.eab_id, order.eab_key, acme.directory)
    try:
        acme.new_account(wanted.update(external_account_binding=binding))
    except messages.Error as error:
        if error.code not in ("unauthorized", "malformed", "externalAccountRequired"):
            raise
        detail = _plain(str(error.detail).replace(order.eab_key, "***"))
        raise _OrderError(f"the CA rejects the external account binding; {_BINDING_ADVICE} ({detail})") from error


def _sign_in(acme: client.ClientV2, key: JWK, order: Order) -> None:
    """Creates or looks up the cluster's ACME account, and updates its email address if that has changed."""
    wanted = messages.NewRegistration.from_data(email=order.email or None, terms_of_service_agreed=True)
    try:
        _register(acme, key, order, wanted)
    except errors.ConflictError as known:
        account = messages.RegistrationResource(uri=known.location, body=messages.Registration())
        account = acme.query_registration(account)
        if account.body.contact != wanted.contact:
            acme.update_registration(account, messages.Registration(contact=wanted.contact))


def _issue(acme: client.ClientV2, account: JWK, order: Order, outcome: Outcome) -> None:
    key_pem = new_key()
    request_pem = crypto_util.make_csr(key_pem, [order.host])
    if order.opened:
        opened = messages.OrderResource.from_json(json.loads(order.opened)).update(csr_pem=request_pem)
    else:
        opened = acme.new_order(request_pem)
    kind = challenges.DNS01 if order.uses_dns else challenges.HTTP01
    outcome.is_opened = True
    limit = dt.timedelta(milliseconds=defaults.ACME_ORDER_TIMEOUT_MS * 2 / 3)
    deadline = dt.datetime.now() + limit  # noqa: DTZ005 - the library uses local time
    for authorization in opened.authorizations:
        if authorization.body.status == messages.STATUS_PENDING:  # Otherwise the CA has reused a recent authorisation.
            offered = [each for each in authorization.body.challenges if isinstance(each.chall, kind)]
            if not offered:
                raise errors.Error(f"it offers no {kind.typ.upper()} challenge")
            if order.uses_dns and not order.opened:
                outcome.txt_value, outcome.opened = offered[0].validation(account), opened.json_dumps()
                return
            outcome.is_unvalidated = True
            # Otherwise a former leader has already answered the challenge.
            if offered[0].status == messages.STATUS_PENDING:
                acme.answer_challenge(offered[0], offered[0].response(account))
    validated = acme.poll_authorizations(opened, deadline)
    outcome.is_unvalidated = False
    chain = acme.finalize_order(validated, deadline).fullchain_pem
    try:
        outcome.pem = read_own_certificate(chain.encode() + b"\n" + key_pem, order.host).pem.decode()
    except ValueError as error:
        raise errors.Error(f"its answer {error}") from error


def _serve(order: Order, network: _Network, account: JWK, outcome: Outcome) -> None:
    if not order.check_pem and not order.uses_dns:
        _wait_for_nodes(order, thumbprint_of(order.account_key_pem.encode()))
    acme = client.ClientV2(client.ClientV2.get_directory(order.directory, network), network)
    if order.check_pem:
        suggested, next_check = acme.renewal_time(order.check_pem.encode())
        outcome.suggested_unix_ms = round(suggested.timestamp() * 1000) if suggested else 0
        outcome.retry_after_ms = round((next_check.timestamp() - time.time()) * 1000)
    try:
        _sign_in(acme, account, order)
    except messages.Error as error:
        outcome.is_account_closed = error.code == "unauthorized"
        raise
    if not order.check_pem:
        outcome.terms_url = _plain(acme.directory.meta.terms_of_service or "")
        _issue(acme, account, order, outcome)


def _explain_problem(problem: messages.Error, order: Order, *, is_about_request: bool) -> str:
    """Turns an ACME error from the CA into a message with advice for the user.

    The IP address that the CA tried to reach is extracted from the error's text, because no field contains it.
    """
    detail = _plain(re.sub(r"/\.well-known/acme-challenge/[-\w]+", "", problem.detail or problem.typ))
    if ipv6 := re.search(r"(?<![\w:])([0-9a-f]{0,4}:){2,7}[0-9a-f]{1,4}(?=\]|: )", detail):
        address = f"[{ipv6[0]}]:{defaults.HTTP_PORT} (the name's AAAA record)"
    else:
        ipv4 = re.search(r"(\d+\.){3}\d+", detail)
        address = f"{ipv4[0] if ipv4 else order.host}:{defaults.HTTP_PORT}"
    code = "dns" if "could not resolve" in detail.lower() else problem.code or ""
    if code == "unauthorized" and is_about_request:
        code = ""  # The CA rejects the account, not the answer to a challenge.
    if order.uses_dns and code in ("connection", "dns", "unauthorized"):
        return _RECORD_PROBLEM.format(detail=detail)
    return _PROBLEMS.get(code, "the CA refused: {detail}").format(address=address, detail=detail)


def _reason(error: Exception, order: Order) -> str:
    if isinstance(error, _OrderError):
        return str(error)
    problem = error.error if isinstance(error, errors.IssuanceError) else error
    if isinstance(error, errors.ValidationError):
        problem = next(each.error for each in error.failed_authzrs[0].body.challenges if each.error)
    if isinstance(problem, messages.Error):
        return _explain_problem(problem, order, is_about_request=problem is error)
    if isinstance(error, errors.TimeoutError):
        return "the CA did not finish the order in time"
    if isinstance(error, errors.ClientError) and error.args and isinstance(error.args[0], requests.Response):
        return f"the CA at {order.directory} answered with HTTP {error.args[0].status_code}"
    if isinstance(error, OSError) and (reason := network_reason(error)):
        is_tls = isinstance(error, requests.exceptions.SSLError)
        advice = "check --acme-ca-file" if is_tls else "check the managers' network and --acme-directory"
        return f"cannot reach the CA at {order.directory}: {reason}; {advice} of orch cluster update"
    return f"the CA at {order.directory} gave an unusable answer: {_plain(error) or type(error).__name__}"


def main() -> None:
    """Reads one `Order` from standard input, carries it out at the ACME CA, and prints the `Outcome`."""
    prepare_child(defaults.ACME_ORDER_TIMEOUT_MS, client)
    order, outcome = Order(**json.load(sys.stdin)), Outcome()
    account = JWK.load(order.account_key_pem.encode())
    roots: Any = True
    if order.ca_pem:  # Requests accepts root certificates only as a file path.
        descriptor = ctypes.CDLL(None).memfd_create(b"roots", 0)  # Some builds of Python lack os.memfd_create.
        os.write(descriptor, order.ca_pem.encode())
        roots = f"/proc/self/fd/{descriptor}"
    network = _Network(account, alg=ES256, verify_ssl=roots, user_agent="orch", timeout=_ANSWER_TIMEOUT_S)
    network.session.hooks["response"].append(network.note)
    try:
        _serve(order, network, account, outcome)
    except Exception as error:  # A malformed response can make the library raise any exception.
        outcome.error, outcome.retry_after_ms = _reason(error, order), network.retry_after_ms
    json.dump(asdict(outcome), sys.stdout)


if __name__ == "__main__":
    main()
