"""The process that checks one URL or delivers one message.

It reads a JSON object with `action`, `url`, `title`, `body` and `kind` from standard input, and prints why it failed,
or nothing. The reason never quotes the URL, a library's message or a server's response, which all may hold secrets.
"""

from __future__ import annotations

import json
import logging
import os
import re
import signal
import smtplib
import socket
import ssl
import sys
from contextlib import suppress
from typing import Final

import apprise
import requests

from orch_proto.defaults import NOTIFY_ANSWER_TIMEOUT_MS, NOTIFY_SEND_TIMEOUT_MS

_NOBODY: Final = 65534
#: The modules of Apprise that act on the manager's own host: its desktop, programs, devices or log.
_LOCAL_PLUGINS: Final = frozenset(("blink1", "dbus", "glib", "gnome", "macosx", "syslog", "windows"))
#: Subclasses come first.
_REASONS: Final = {
    smtplib.SMTPAuthenticationError: "the mail server rejected the user name or password",
    smtplib.SMTPRecipientsRefused: "the mail server rejected the recipients",
    smtplib.SMTPSenderRefused: "the mail server rejected the sender",
    smtplib.SMTPNotSupportedError: "the mail server does not support STARTTLS or this way of signing in",
    ssl.SSLCertVerificationError: "its certificate is not trusted, has expired or is for another host",
    ssl.SSLError: "the TLS handshake failed",
    socket.gaierror: "its host name cannot be resolved",
    TimeoutError: "it did not answer in time",
}


def _reason(error: BaseException | None) -> str:
    """Returns what an exception or one of its causes says about the network, or an empty string."""
    while error is not None:
        if known := next((text for kind, text in _REASONS.items() if isinstance(error, kind)), ""):
            return known
        if isinstance(error, OSError) and error.errno:
            return os.strerror(error.errno).lower()
        error = error.__cause__ or error.__context__
    return ""


class _Failures(logging.Handler):
    """Finds out why Apprise failed. It only logs that, while it handles the exception."""

    reason = ""

    def emit(self, record: logging.LogRecord) -> None:
        status = re.search(r"error=(\d{3})\b", record.getMessage())
        self.reason = (f"it answered with HTTP {status[1]}" if status else _reason(sys.exception())) or self.reason


def _request(url: str, payload: dict[str, str] | None) -> str:
    """Posts JSON to a webhook, or requests a heartbeat URL. A redirect would turn a POST into a GET."""
    method, timeout_s = "POST" if payload else "GET", NOTIFY_ANSWER_TIMEOUT_MS / 1000
    try:
        response = requests.request(
            method, url, json=payload, timeout=timeout_s, allow_redirects=not payload, stream=True
        )
    except (OSError, ValueError) as error:
        return _reason(error) or "it did not answer with valid HTTP"
    return "" if response.status_code // 100 == 2 else f"it answered with HTTP {response.status_code}"


def _drop_privileges() -> None:
    """Becomes nobody, unless only root can read the modules that are imported later."""
    with suppress(OSError):  # a rootless manager may have no other user
        os.setgroups([])
        os.setgid(_NOBODY)
        os.setresuid(_NOBODY, 0, 0)  # access(2) checks the real user
        user = _NOBODY if all(os.access(module.__file__ or "", os.R_OK) for module in (os, apprise)) else 0
        os.setresuid(user, user, user)


def _run(action: str, url: str, title: str = "", body: str = "", kind: str = "info") -> str:
    if action == "heartbeat":
        return _request(url, None)
    failures = _Failures(logging.WARNING)
    apprise.logger.addHandler(failures)
    asset = apprise.AppriseAsset(app_id="orch", app_desc="orch", async_mode=False, image_url_mask="", image_url_logo="")
    plugin = apprise.Apprise.instantiate(url, asset=asset)
    if plugin is None and url.lower().startswith(("http://", "https://")):
        # Slack's imitators, such as Mattermost and Rocket.Chat, show `text`. The rest is as in Apprise's json://.
        payload = {"title": title, "message": body, "type": kind, "text": f"{title}\n\n{body}"}
        return "" if action == "check" else _request(url, payload)
    if plugin is None:
        return "its kind of service is unknown, or a part that the service needs is missing or not valid"
    if type(plugin).__module__.rpartition(".")[2] in _LOCAL_PLUGINS:
        return "it would notify only the host of the leader"
    if action == "check":
        return ""
    sent = apprise.Apprise(plugin, asset=asset).notify(body, title, kind, body_format=apprise.NotifyFormat.TEXT)
    return "" if sent else failures.reason or "the service did not accept the message"


def main() -> None:
    """Serves one request."""
    signal.alarm(2 * NOTIFY_SEND_TIMEOUT_MS // 1000)  # in case the manager is killed meanwhile
    if authorities := ssl.get_default_verify_paths().cafile:  # the host's, not those that come with Requests
        os.environ.setdefault("REQUESTS_CA_BUNDLE", authorities)
    _drop_privileges()
    sys.stdout.write(_run(**json.load(sys.stdin)))


if __name__ == "__main__":
    main()
