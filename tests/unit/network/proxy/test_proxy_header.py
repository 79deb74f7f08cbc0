"""Headers of the PROXY protocol, against the examples and rules of its specification."""

import socket

import pytest

from orch_network.proxy.header import header

SIGNATURE = bytes.fromhex("0d0a0d0a000d0a515549540a")


@pytest.mark.parametrize("client", ["192.0.2.7", "::ffff:192.0.2.7"])
def test_version_1_is_a_line_of_text(client: str) -> None:
    """An IPv4 client is reported as TCP4, even on a dual-stack socket."""
    server = client.replace(".7", ".1")
    assert header(1, (client, 56324), (server, 443)) == b"PROXY TCP4 192.0.2.7 192.0.2.1 56324 443\r\n"


def test_version_1_is_never_longer_than_allowed() -> None:
    """The longest line fits into the 107 bytes that receivers must accept."""
    longest = "ffff:f:f:ffff:ffff:ffff:ffff:ffff"
    line = header(1, (longest, 65535), (longest, 65535))
    assert line.startswith(b"PROXY TCP6 ")
    assert len(line) <= 107


def test_version_2_is_binary() -> None:
    """The header holds the signature, version and command, family, length, addresses and ports."""
    encoded = header(2, ("192.0.2.7", 0x1234), ("192.0.2.1", 443))
    assert encoded == SIGNATURE + bytes.fromhex("2111000c c0000207 c0000201 1234 01bb")
    encoded = header(2, ("2001:db8::7", 1), ("2001:db8::1", 2))
    assert encoded[:16] == SIGNATURE + bytes.fromhex("21210024")
    assert encoded[16:32] == socket.inet_pton(socket.AF_INET6, "2001:db8::7")
    assert len(encoded) == 16 + 36
