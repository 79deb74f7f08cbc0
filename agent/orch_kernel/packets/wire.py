"""The format of packets. Each packet on a Unix SOCK_SEQPACKET socket holds one JSON object.

    request     {"seq": 7, "op": "attach", ...}
    response    {"seq": 7, "ok": {...}}  or  {"seq": 7, "error": {"kind": "conflict", "message": "...", ...}}
    event       {"event": "exit", ...}

Processes of different releases meet during an upgrade, so the format must not change. It is read with `json`, because
the supervisor loads only the standard library.
"""

from __future__ import annotations

import json
import socket

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Any


class PacketError(Exception):
    """A packet is malformed or too large."""


def encode(message: Mapping[str, object]) -> bytes:
    """Encodes a message."""
    return json.dumps(message, separators=(",", ":")).encode()


def encode_request(seq: int, op: str, fields: Mapping[str, object]) -> bytes:
    """Encodes a request."""
    return encode({"seq": seq, "op": op, **fields})


def check_size(packet: bytes, max_bytes: int, what: str) -> None:
    """Raises PacketError if a packet is too large. Its receiver could not even read the sequence number."""
    if len(packet) > max_bytes:
        raise PacketError(f"{what} has {len(packet)} bytes and the limit is {max_bytes} bytes")


def decode(packet: bytes) -> dict[str, Any]:
    """Decodes a message. Raises PacketError unless it is a JSON object."""
    try:
        message = json.loads(packet)
    except (ValueError, RecursionError) as error:
        raise PacketError(f"not JSON: {error}") from error
    if not isinstance(message, dict):
        raise PacketError("a message must be a JSON object")
    return message


def send(sock: socket.socket, packet: bytes, descriptors: Sequence[int]) -> None:
    """Sends a packet, together with copies of any descriptors."""
    if descriptors:
        socket.send_fds(sock, [packet], descriptors)
    else:
        sock.send(packet)
