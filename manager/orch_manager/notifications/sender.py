"""The child process that checks one receiver's URL, or delivers one notification or heartbeat.

It reads a JSON object with `action`, `url`, `title`, `body` and `kind` from standard input. It prints why it failed, or
nothing on success, and exits with `REFUSED_STATUS` if the provider will never accept this message. The reason never
quotes the URL, a library's message or a server's response, any of which may contain secrets.
"""

import json
import logging
import re
import smtplib
import sys
from typing import Final, override

import apprise
import requests

from orch_manager.children import network_reason, prepare_child
from orch_manager.notifications.delivery import REFUSED_STATUS, SendResult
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
#: The HTTP client errors that say nothing about the message: the credentials or the URL are wrong, or it is a bad time.
_RETRIED_STATUSES: Final = frozenset((401, 404, 407, 408, 425, 429))


def _http_failure(status: int) -> SendResult:
    is_refused = status // 100 == 4 and status not in _RETRIED_STATUSES
    return SendResult(f"it answered with HTTP {status}", is_refused=is_refused)


class _Failures(logging.Handler):
    """A logging handler that captures why an Apprise delivery failed, in `result`.

    Apprise does not raise the error. It only logs it, while it handles the exception.
    """

    result = SendResult("the service did not accept the message")

    @override
    def emit(self, record: logging.LogRecord) -> None:
        error = sys.exception()
        if status := re.search(r"error=(\d{3})\b", record.getMessage()):
            self.result = _http_failure(int(status[1]))
        elif isinstance(error, smtplib.SMTPDataError):
            self.result = SendResult("the mail server rejected the message", is_refused=error.smtp_code // 100 == 5)
        elif reason := network_reason(error, _MAIL_REASONS):
            self.result = SendResult(reason)


def _request(url: str, payload: dict[str, str] | None) -> SendResult:
    """POSTs `payload` as JSON to a webhook, or GETs a heartbeat URL if `payload` is None.

    A POST follows no redirects, because a redirect would turn it into a GET.
    """
    method = "POST" if payload else "GET"
    timeout_s = NOTIFY_ANSWER_TIMEOUT_MS / 1000
    try:
        response = requests.request(
            method, url, json=payload, timeout=timeout_s, allow_redirects=not payload, stream=True
        )
    except (OSError, ValueError) as error:
        return SendResult(network_reason(error) or "it did not answer with valid HTTP")
    return SendResult() if response.status_code // 100 == 2 else _http_failure(response.status_code)


def _run(action: str, url: str, title: str = "", body: str = "", kind: str = "info") -> SendResult:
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
        return SendResult() if action == "check" else _request(url, payload)
    if plugin is None:
        return SendResult("its kind of service is unknown, or a part that the service needs is missing or not valid")
    if type(plugin).__module__.rpartition(".")[2] in _LOCAL_PLUGINS:
        return SendResult("it would notify only the host of the leader")
    if action == "check":
        return SendResult()
    # Apprise knows each provider's size limit, but by default leaves it to the provider to refuse a longer message.
    # To ntfy it would send a file, which a self-hosted server refuses unless it is configured for attachments.
    if plugin.overflow_mode in (apprise.OverflowMode.UPSTREAM, apprise.OverflowMode.ATTACH):
        plugin.overflow_mode = apprise.OverflowMode.TRUNCATE
    sent = apprise.Apprise(plugin, asset=asset).notify(body, title, kind, body_format=apprise.NotifyFormat.TEXT)
    return SendResult() if sent else failures.result


def main() -> None:
    """Reads one JSON request from standard input, checks its URL or delivers it, and prints any failure's reason."""
    prepare_child(NOTIFY_SEND_TIMEOUT_MS, apprise)
    result = _run(**json.load(sys.stdin))
    sys.stdout.write(result.error)
    sys.exit(REFUSED_STATUS if result.is_refused else 0)


if __name__ == "__main__":
    main()
