"""Translates gRPC's TLS errors into a reason and advice for the user.

The matched texts come from gRPC 1.80 and later with BoringSSL. The tests trigger each of them.
"""

from typing import Final

#: The reason and advice for when the server aborts the handshake. In TLS 1.3 the server verifies the client's
#: certificate last, and gives no reason for rejecting it.
_REFUSED: Final = (
    "the manager closed the connection: it rejects certificates that have expired or belong to another cluster",
    "check when the certificate expires (orch context ls, orch node info); join again, or ask an admin for a new one",
)
_REASONS: Final[tuple[tuple[str, tuple[str, str]], ...]] = (
    (
        "Hostname Verification Check failed",
        ("the server is not an orch manager", "check that the address and port are those of a manager"),
    ),
    (
        "certificate has expired",
        (
            "the manager's certificate has expired, or this host's clock is wrong",
            "compare the clocks, and see the manager's log for how to renew its certificate",
        ),
    ),
    (
        "certificate is not yet valid",
        ("the manager's certificate is not valid yet: the clocks differ", "synchronise the clocks of both hosts"),
    ),
    (
        "CERTIFICATE_VERIFY_FAILED",
        (
            "the manager's certificate belongs to another cluster, or the root CA was rotated",
            "check the address; after a rotation, ask an admin for a new certificate: orch user create",
        ),
    ),
    (
        "certificate signature failure",
        ("the manager's certificate belongs to another cluster", "check the address, or use another context"),
    ),
    (
        "WRONG_VERSION_NUMBER",
        ("the server does not speak TLS", "check that the address and port are those of a manager"),
    ),
    (
        "Failed to create security handshaker",
        ("the key and the certificates are damaged or do not match", "remove the context and import it again"),
    ),
    ("Handshake read failed", _REFUSED),
    ("Socket closed", _REFUSED),
    ("recvmsg:Connection reset", _REFUSED),
)


def explain_connection(details: str) -> tuple[str, str] | None:
    """Returns the reason and advice for a TLS failure, or None for any other failure.

    Args:
        details: the text of an UNAVAILABLE status.
    """
    is_tcp = "ipv4:" in details or "ipv6:" in details
    if not is_tcp or "failed to connect to all addresses" not in details:
        return None
    return next((explanation for words, explanation in _REASONS if words in details), None)


def never_connected(details: str) -> bool:
    """Returns whether a gRPC status text shows that the call failed before any connection was made.

    The matched texts come from gRPC's client_channel and pick_first.
    """
    return details.startswith(("failed to connect to all addresses", "connections to all backends failing"))
