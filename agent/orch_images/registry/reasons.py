"""Why a registry could not be spoken with, in the words of people, and what to do about it."""

import ssl

import urllib3

SETTINGS = "/etc/orch/registries.yml on the node"
#: What OpenSSL calls an answer in plain text, by version.
_PLAIN_TEXT = ("WRONG_VERSION_NUMBER", "RECORD_LAYER_FAILURE", "PACKET_LENGTH_TOO_LONG", "HTTP_REQUEST")


def explain(url: str, error: BaseException) -> str:
    """What an error of a connection to `url` means: what stands in the way, and the remedy."""
    host = url.partition("://")[2]
    if isinstance(error, urllib3.exceptions.ProxyError):
        return (
            f"the proxy for {host} failed ({_summary(error.original_error)}): "
            "check HTTPS_PROXY, HTTP_PROXY and NO_PROXY in the environment of orchd"
        )
    inner = error.args[0] if isinstance(error, urllib3.exceptions.SSLError) and error.args else error
    if isinstance(inner, ssl.SSLCertVerificationError):
        return (
            f"{host} has a certificate that this node does not trust ({inner.verify_message}): "
            f"name the authority that signed it (ca: FILE) in {SETTINGS}"
        )
    if isinstance(inner, ssl.SSLError) and inner.reason in _PLAIN_TEXT:
        return (
            f"{host} speaks plain HTTP where TLS is wanted: if that is meant, call it insecure (insecure: true) in "
            f"{SETTINGS}"
        )
    if isinstance(error, urllib3.exceptions.NameResolutionError):
        return f"no address is known for {host}: look at the registry's name, and at DNS on the node"
    return f"{host}, {_summary(error)}: look at its address, and at the network of the node"


def _summary(error: BaseException) -> str:
    said = str(getattr(error, "reason", None) or error)
    said = said.rpartition(": [Errno")[2].partition("] ")[2] or said
    return " ".join(said.split())[:200]
