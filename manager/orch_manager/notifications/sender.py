"""The child process that checks one receiver's URL, or delivers one notification or heartbeat.

It reads a JSON object with `action`, `url`, `title`, `body` and `kind` from standard input. It prints why it failed, or
nothing on success. The reason never quotes the URL, a library's message or a server's response, any of which may
contain secrets.
"""

from __future__ import annotations

import json
import logging
import re
import smtplib
import sys
from typing import Final

import apprise
import requests

from orch_manager.children import network_reason, prepare_child
from orch_proto.defaults import NOTIFY_ANSWER_TIMEOUT_MS, NOTIFY_SEND_TIMEOUT_MS

#: The Apprise plugins that are refused, because they act on the manager's own host: its desktop, applications, devices
#: or log.
_LOCAL_PLUGINS: Final = frozenset(("blink1", "dbus", "glib", "gnome", "macosx", "syslog", "windows"))
_MAIL_REASONS: Final = {
    smtplib.SMTPAuthenticationError: "the mail server rejected the user name or password",
    smtplib.SMTPRecipientsRefused: "the mail server rejected the recipients",
    smtplib.SMTPSenderRefused: "the mail server rejected the sender",
    smtplib.SMTPNotSupportedError: "the mail server does not support STARTTLS or this way of signing in",
}


class _Failures(logging.Handler):
    """A logging handler that captures why an Apprise delivery failed, in `reason`.

    Apprise does not raise the error. It only logs it, while it handles the exception.
    """

    reason = ""

    def emit(self, record: logging.LogRecord) -> None:
        status = re.search(r"error=(\d{3})\b", record.getMessage())
        reason = f"it answered with HTTP {status[1]}" if status else network_reason(sys.exception(), _MAIL_REASONS)
        self.reason = reason or self.reason


def _request(url: str, payload: dict[str, str] | None) -> str:
    """POSTs `payload` as JSON to a webhook, or GETs a heartbeat URL if `payload` is None.

    Returns why the request failed, or an empty string. A POST follows no redirects, because a redirect would turn it
    into a GET.
    """
    method = "POST" if payload else "GET"
    timeout_s = NOTIFY_ANSWER_TIMEOUT_MS / 1000
    try:
        response = requests.request(
            method, url, json=payload, timeout=timeout_s, allow_redirects=not payload, stream=True
        )
    except (OSError, ValueError) as error:
        return network_reason(error) or "it did not answer with valid HTTP"
    return "" if response.status_code // 100 == 2 else f"it answered with HTTP {response.status_code}"


def _run(action: str, url: str, title: str = "", body: str = "", kind: str = "info") -> str:
    if action == "heartbeat":
        return _request(url, None)
    failures = _Failures(logging.WARNING)
    apprise.logger.addHandler(failures)
    asset = apprise.AppriseAsset(app_id="orch", app_desc="orch", async_mode=False, image_url_mask="", image_url_logo="")
    plugin = apprise.Apprise.instantiate(url, asset=asset)
    if plugin is None and url.lower().startswith(("http://", "https://")):
        # Slack-compatible services, such as Mattermost and Rocket.Chat, show `text`. The other fields are as in
        # Apprise's json://.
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
    """Reads one JSON request from standard input, checks its URL or delivers it, and prints any failure's reason."""
    prepare_child(NOTIFY_SEND_TIMEOUT_MS, apprise)
    sys.stdout.write(_run(**json.load(sys.stdin)))


if __name__ == "__main__":
    main()
