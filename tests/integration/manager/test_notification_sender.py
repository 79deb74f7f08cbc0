"""The sending process delivers to real servers, and explains failures without the URL."""

import asyncio
import socket
from typing import Literal

import pytest

from orch_manager.notifications import delivery
from orch_proto.objects_pb2 import Notification
from support.receivers import Http, Smtp, receiving

MESSAGE = Notification(
    title="[orch shop] node-2 is down", body="Cause: no heartbeat\nRun: orch node ls", type="failure"
)


def send(url: str, action: Literal["check", "send", "heartbeat"] = "send") -> str:
    return asyncio.run(delivery.run_sender(action, url, MESSAGE)).error


def test_a_plain_url_gets_json_with_its_query_and_password() -> None:
    with receiving(Http) as server:
        assert send(f"http://ann:secret@{server.address}/a%2Bb/x?token=1&format=2") == ""
    (request,) = server.requests
    assert (request.method, request.path) == ("POST", "/a%2Bb/x?token=1&format=2")
    assert request.headers["Content-Type"] == "application/json"
    assert request.headers["Authorization"] == "Basic YW5uOnNlY3JldA=="
    assert [request.body[key] for key in ("title", "message", "type")] == [MESSAGE.title, MESSAGE.body, "failure"]


@pytest.mark.parametrize(
    ("scheme", "status", "is_refused"), [("http", 413, True), ("json", 400, True), ("http", 429, False)]
)
def test_a_permanent_refusal_differs_from_a_busy_provider(scheme: str, status: int, *, is_refused: bool) -> None:
    with receiving(Http) as server:
        result = asyncio.run(delivery.run_sender("send", f"{scheme}://{server.address}/{status}", MESSAGE))
    assert result == delivery.SendResult(f"it answered with HTTP {status}", is_refused=is_refused)


def test_a_long_message_is_cut_to_the_limit_of_its_provider() -> None:
    long = Notification(title="node-2 is down", body="cause " * 2000, type="failure")
    with receiving(Http) as server:
        assert not asyncio.run(delivery.run_sender("send", f"ntfy://{server.address}/alerts", long)).error
    (request,) = server.requests
    assert 4000 < len(request.body["message"]) < 4096


def test_mail_arrives_as_plain_text() -> None:
    with receiving(Smtp) as server:
        assert send(f"mailto://{server.address}?from=orch@example.com&to=ops@example.com") == ""
    (mail,) = server.mails
    assert (mail["Subject"], mail["To"]) == (MESSAGE.title, "ops@example.com")
    assert mail.get_content_type() == "text/plain"
    assert mail.get_content().splitlines() == MESSAGE.body.splitlines()


@pytest.mark.long
def test_ntfy_and_heartbeats_arrive() -> None:
    with receiving(Http) as server:
        assert send(f"ntfy://{server.address}/alerts") == ""
        assert send(f"http://{server.address}/ping/1", "heartbeat") == ""
    message, heartbeat = server.requests
    assert (message.body["topic"], message.body["title"]) == ("alerts", MESSAGE.title)
    assert (heartbeat.method, heartbeat.path) == ("GET", "/ping/1")


@pytest.mark.long
@pytest.mark.parametrize("scheme", ["http", "json"])
def test_failures_have_a_reason_without_the_url(scheme: str) -> None:
    with receiving(Http) as server:
        assert send(f"{scheme}://{server.address}/403/secret") == "it answered with HTTP 403"
        assert send(f"{scheme}s://{server.address}/secret") == "the TLS handshake failed"
    assert send(f"{scheme}://{server.address}/secret") == "connection refused"


@pytest.mark.long
def test_a_redirected_webhook_has_not_received_the_message() -> None:
    with receiving(Http) as server:
        assert send(f"http://{server.address}/301") == "it answered with HTTP 301"


@pytest.mark.long
@pytest.mark.parametrize(
    ("url", "reason"), [("syslog://", "only the host"), ("slack://secret", "missing"), ("nothing://secret", "unknown")]
)
def test_a_check_refuses_what_cannot_work(url: str, reason: str) -> None:
    assert reason in send(url, "check")


def test_a_server_that_never_answers_is_given_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "NOTIFY_SEND_TIMEOUT_MS", 100)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        assert send(f"http://127.0.0.1:{silent.getsockname()[1]}/") == "the delivery took too long"
