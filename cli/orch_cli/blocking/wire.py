"""The subset of HTTP/2 (RFC 9113) and HPACK (RFC 7541) needed for one unary gRPC call on a new connection.

Anything outside this subset raises `ConnectionError`, and the caller then retries with the gRPC library.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Final

from orch_proto import defaults

_PREFACE: Final = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA, _HEADERS, _RST_STREAM, _SETTINGS, _PING, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
_END_STREAM, _ACK, _END_HEADERS = 1, 1, 4
_INITIAL_WINDOW_SIZE: Final = 4
_WINDOW_BYTES: Final = 1 << 30  # more than any response, so flow control never applies
_FRAME_BYTES: Final = 16384
_MESSAGE_PREFIX_BYTES: Final = 5


def exchange(
    send: Callable[[bytes], None], receive: Callable[[int], bytes], headers: Mapping[str, str], request: bytes
) -> tuple[int, bytes]:
    """Makes one call.

    Args:
        send: writes to a new connection.
        receive: reads exactly that many bytes from it.
        headers: ``:path``, followed by the metadata. Names and values are ASCII and shorter than 127 characters.
        request: the serialized message.

    Returns:
        The gRPC status code, and the serialized response if that is 0, or else the percent-encoded status text.

    Raises:
        ConnectionError: the call was reset, or it needs an unsupported protocol feature.
    """
    send(_encode_request(headers, request))
    body = bytearray()
    while len(body) <= defaults.RESPONSE_BYTES:
        head = receive(9)
        kind, flags, payload = head[3], head[4], receive(int.from_bytes(head[:3]))
        if kind == _DATA and not flags:
            body += payload
        elif kind == _HEADERS and flags == _END_HEADERS | _END_STREAM:
            return _outcome(_literal_headers(payload), body)
        elif kind in (_SETTINGS, _PING) and not flags & _ACK:
            send(_frame(kind, _ACK, payload if kind == _PING else b""))
        elif kind in (_DATA, _RST_STREAM) or (kind == _HEADERS and flags != _END_HEADERS):
            raise ConnectionError(f"unexpected frame of type {kind}")
    raise ConnectionError("the response is too large")


def _frame(kind: int, flags: int, payload: bytes, *, stream: int = 0) -> bytes:
    if len(payload) > _FRAME_BYTES:
        raise ConnectionError("the request does not fit into one frame")
    return len(payload).to_bytes(3) + bytes((kind, flags)) + stream.to_bytes(4) + payload


def _message_prefix(message: bytes) -> bytes:
    """Returns gRPC's prefix for an uncompressed message: a zero byte and the length."""
    return len(message).to_bytes(_MESSAGE_PREFIX_BYTES)


def _encode_request(headers: Mapping[str, str], request: bytes) -> bytes:
    fields = {":method": "POST", ":scheme": "http", ":authority": "orch", **headers}
    fields |= {"content-type": "application/grpc", "te": "trailers"}
    block = "".join(f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in fields.items())
    return (
        _PREFACE
        + _frame(_SETTINGS, 0, _INITIAL_WINDOW_SIZE.to_bytes(2) + _WINDOW_BYTES.to_bytes(4))
        + _frame(_WINDOW_UPDATE, 0, _WINDOW_BYTES.to_bytes(4))
        + _frame(_HEADERS, _END_HEADERS, block.encode("ascii"), stream=1)
        + _frame(_DATA, _END_STREAM, _message_prefix(request) + request, stream=1)
    )


def _outcome(trailers: Mapping[bytes, bytes], body: bytearray) -> tuple[int, bytes]:
    status = trailers.get(b"grpc-status", b"")
    if not status.isdigit():
        raise ConnectionError("the response has no status")
    if int(status):
        return int(status), trailers.get(b"grpc-message", b"")
    message = bytes(body[_MESSAGE_PREFIX_BYTES:])
    if not body.startswith(_message_prefix(message)):
        raise ConnectionError("the response is incomplete or compressed")
    return 0, message


def _literal_headers(block: bytes) -> dict[bytes, bytes]:
    """Returns the headers with literal names. On a new connection, the gRPC status cannot be in an HPACK table yet."""
    headers = {}
    octets = iter(block)
    for first in octets:
        if first & 0x80:  # an indexed field
            _integer(first, 0x7F, octets)
        elif first & 0x60 == 0x20:  # a new table size
            _integer(first, 0x1F, octets)
        elif _integer(first, 0x3F if first & 0x40 else 0x0F, octets):  # an indexed name
            _string(octets)
        else:
            name = _string(octets)
            headers[name] = _string(octets)
    return headers


def _integer(first: int, mask: int, octets: Iterator[int]) -> int:
    value = first & mask
    if value == mask:
        for position, octet in enumerate(islice(octets, 4)):
            value += (octet & 0x7F) << 7 * position
            if not octet & 0x80:
                break
    return value


def _string(octets: Iterator[int]) -> bytes:
    first = next(octets, 0)
    if first & 0x80:
        raise ConnectionError("a header is Huffman-coded")  # gRPC does this only for binary metadata
    return bytes(islice(octets, _integer(first, 0x7F, octets)))
