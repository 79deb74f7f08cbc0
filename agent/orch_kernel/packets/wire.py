"""The wire format of the requests, responses and events of the supervisor and the network process.

Each packet on a Unix SOCK_SEQPACKET socket holds one JSON object:

    request     {"seq": 7, "op": "attach", ...}
    response    {"seq": 7, "ok": {...}}  or  {"seq": 7, "error": {"kind": "conflict", "message": "...", ...}}
    event       {"event": "exit", ...}

Processes from different releases of orch talk to each other during an upgrade, so the format must not change. It is
parsed with `json`, because the supervisor loads only the standard library.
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
    """Encodes a message as compact JSON, to be sent as one packet."""
    return json.dumps(message, separators=(",", ":")).encode()


def encode_request(seq: int, op: str, fields: Mapping[str, object]) -> bytes:
    """Encodes a request with its sequence number, operation name and other fields as one JSON packet."""
    return encode({"seq": seq, "op": op, **fields})


def check_size(packet: bytes, max_bytes: int, what: str) -> None:
    """Checks that a packet has at most `max_bytes` bytes, and raises PacketError otherwise.

    The sender must check this, because the receiver of an oversized packet could not even read its sequence number.
    `what` names the packet in the error message.
    """
    if len(packet) > max_bytes:
        raise PacketError(f"{what} has {len(packet)} bytes and the limit is {max_bytes} bytes")


def decode(packet: bytes) -> dict[str, Any]:
    """Decodes a packet into a dict. Raises PacketError unless the packet is a JSON object."""
    try:
        message = json.loads(packet)
    except (ValueError, RecursionError) as error:
        raise PacketError(f"not JSON: {error}") from error
    if not isinstance(message, dict):
        raise PacketError("a message must be a JSON object")
    return message


def send(sock: socket.socket, packet: bytes, descriptors: Sequence[int]) -> None:
    """Sends a packet over a Unix socket, together with duplicates of the given file descriptors."""
    if descriptors:
        socket.send_fds(sock, [packet], descriptors)
    else:
        sock.send(packet)
