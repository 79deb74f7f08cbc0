"""Turns connection errors into messages that explain the cause and the fix."""

import socket
import ssl

import urllib3

SETTINGS = "/etc/orch/registries.yml on the node"
#: The errors that different OpenSSL versions report for a plain-text response.
_PLAIN_TEXT = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST")


def explain(url: str, error: BaseException) -> str:
    """Returns why a connection to `url` failed, and what to do about it."""
    host = url.partition("://")[2]
    if isinstance(error, urllib3.exceptions.ProxyError):
        return (
            f"the proxy for {host} failed ({_summary(error.original_error)}): "
            "check HTTPS_PROXY, HTTP_PROXY and NO_PROXY in the environment of orchd"
        )
    inner = error.args[0] if isinstance(error, urllib3.exceptions.SSLError) and error.args else error
    if isinstance(inner, ssl.SSLCertVerificationError):
        return (
            f"{host} has a certificate that this node does not trust ({inner.verify_message}): add its "
            f"certificate authority (ca: FILE) in {SETTINGS}"
        )
    if isinstance(inner, ssl.SSLError) and inner.reason in _PLAIN_TEXT:
        return f"{host} uses plain HTTP instead of TLS: if that is intended, allow it (insecure: true) in {SETTINGS}"
    if isinstance(error, socket.gaierror):
        return f"cannot resolve {host}: check the registry's name and the node's DNS settings"
    return f"{host}, {_summary(error)}: check its address and the node's network"


def _summary(error: BaseException) -> str:
    """Returns a short, one-line reason for a connection error, such as "Connection refused".

    urllib3 wraps the system's reason as ``...: [Errno 111] Connection refused``, and only the last part is kept.
    """
    message = str(getattr(error, "reason", None) or error)
    message = message.rpartition(": [Errno")[2].partition("] ")[2] or message
    return " ".join(message.split())[:200]
