"""Netlink sockets: framing, attributes, batched requests and dumps.

The kernel handles a request during ``sendmsg``, so the response is queued by the time the call returns. Reads never
block, and a missing response is an error.

Source: linux/netlink.h.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from itertools import batched
from typing import NamedTuple

from orch_kernel import KernelError
from orch_kernel.buffers import enlarge_buffers

NETLINK_ROUTE = 0
NETLINK_NETFILTER = 12

NLM_F_REQUEST = 0x01
NLM_F_ACK = 0x04
NLM_F_ROOT_MATCH = 0x300
NLM_F_REPLACE = 0x100
NLM_F_EXCL = 0x200
NLM_F_CREATE = 0x400
NLM_F_APPEND = 0x800

_NLM_F_CAPPED = 0x100
_NLM_F_ACK_TLVS = 0x200
_NLM_F_DUMP_INTR = 0x10
_NLMSG_ERROR = 2
_NLMSG_DONE = 3
_NLMSGERR_ATTR_MSG = 1
_SOL_NETLINK = 270
_NETLINK_CAP_ACK = 10
_NETLINK_EXT_ACK = 11

_HEADER = struct.Struct("=IHHII")
_ATTRIBUTE = struct.Struct("=HH")
_NESTED = 0x8000
_TYPE_MASK = 0x3FFF

_BUFFER_BYTES = 4 << 20
#: The most that one read returns. A dump datagram has at most 32 KiB.
_READ_BYTES = 64 << 10
#: The number of requests in one send. Each acknowledgement takes about 800 bytes of the socket's receive buffer, so
#: this many cannot overflow it.
_REQUESTS_PER_SEND = 128
_DUMP_TRIES = 5
_PADDING = (b"", b"\0\0\0", b"\0\0", b"\0")


def attribute(kind: int, payload: bytes) -> bytes:
    """Encodes a netlink attribute, padded to four bytes.

    Raises ``struct.error`` if the payload exceeds 65,531 bytes.
    """
    return _ATTRIBUTE.pack(len(payload) + 4, kind) + payload + _PADDING[len(payload) & 3]


def nested(kind: int, *children: bytes) -> bytes:
    """Encodes a netlink attribute that contains other, already encoded attributes."""
    return attribute(kind | _NESTED, b"".join(children))


def text(kind: int, value: str) -> bytes:
    """Encodes a NUL-terminated string attribute."""
    return attribute(kind, value.encode() + b"\0")


def parse_attributes(payload: bytes, offset: int = 0) -> dict[int, bytes]:
    """Parses the netlink attributes from ``offset`` onwards, and returns their payloads by attribute type.

    Flag bits are removed from the types. If a type occurs twice, the last attribute wins. A truncated attribute at the
    end is ignored.
    """
    return dict(iterate_attributes(payload, offset))


def iterate_attributes(payload: bytes, offset: int = 0) -> Iterator[tuple[int, bytes]]:
    """Yields (type, payload) for each netlink attribute from ``offset`` onwards, in order and including duplicates."""
    end = len(payload)
    while offset + 4 <= end:
        length, kind = _ATTRIBUTE.unpack_from(payload, offset)
        if length < 4 or offset + length > end:
            return
        yield kind & _TYPE_MASK, payload[offset + 4 : offset + length]
        offset += (length + 3) & ~3


@dataclass(frozen=True, slots=True)
class Request:
    """A netlink request to the kernel, without its message header."""

    #: A description for error messages.
    description: str
    #: The message type (nlmsg_type).
    kind: int
    #: The message flags (nlmsg_flags), without NLM_F_REQUEST and NLM_F_ACK, which are added when sending.
    flags: int
    #: The header of the netlink family, followed by the attributes.
    body: bytes
    #: Error numbers that count as success, such as EEXIST when adding or ESRCH when deleting.
    tolerated: frozenset[int] = field(default=frozenset())


class _Message(NamedTuple):
    kind: int
    flags: int
    sequence: int
    body: bytes


class NetlinkSocket:
    """A netlink socket, tied to the namespace in which it was created."""

    def __init__(self, protocol: int) -> None:
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)
        self._sequence = 0
        try:
            self._socket.bind((0, 0))
            self._socket.setsockopt(_SOL_NETLINK, _NETLINK_EXT_ACK, 1)
            self._socket.setsockopt(_SOL_NETLINK, _NETLINK_CAP_ACK, 1)
            enlarge_buffers(self._socket, _BUFFER_BYTES)
        except OSError as failure:
            self._socket.close()
            raise KernelError("open a netlink socket", failure.errno or errno.EIO) from failure

    def close(self) -> None:
        """Closes the socket, releasing its reference to the namespace."""
        self._socket.close()

    def fileno(self) -> int:
        """Returns the socket's descriptor."""
        return self._socket.fileno()

    def frame(self, request: Request, *, acknowledge: bool = True) -> tuple[int, bytes]:
        """Encodes a request as a netlink message with the next sequence number. Returns (sequence number, message)."""
        self._sequence = (self._sequence + 1) & 0x7FFFFFFF
        flags = request.flags | NLM_F_REQUEST | (NLM_F_ACK if acknowledge else 0)
        header = _HEADER.pack(_HEADER.size + len(request.body), request.kind, flags, self._sequence, 0)
        return self._sequence, header + request.body + _PADDING[len(request.body) & 3]

    def execute(self, requests: Sequence[Request]) -> None:
        """Sends netlink requests to the kernel in order, and checks their acknowledgements.

        A failed request does not stop the later requests. After the last request, the first failure is raised as a
        KernelError.
        """
        failures: list[KernelError] = []
        for batch in batched(requests, _REQUESTS_PER_SEND, strict=False):
            failures += self._execute_at_once(batch)
        if failures:
            raise failures[0]

    def _execute_at_once(self, requests: Sequence[Request]) -> list[KernelError]:
        pending = {}
        messages = []
        for request in requests:
            sequence, message = self.frame(request)
            pending[sequence] = request
            messages.append(message)
        self.send(b"".join(messages), requests[0].description)
        failures = []
        while pending:
            oldest = next(iter(pending.values()))
            for sequence, number, detail in self.read_acknowledgements(oldest.description):
                if sequence not in pending:
                    continue  # the response to an abandoned request
                request = pending.pop(sequence)
                if number and number not in request.tolerated:
                    failures.append(KernelError(request.description, number, reason=detail))
        return failures

    def send(self, data: bytes, description: str) -> None:
        """Sends encoded messages to the kernel."""
        try:
            self._socket.send(data)
        except OSError as failure:
            raise KernelError(description, failure.errno or errno.EIO) from failure

    def read_acknowledgements(self, description: str) -> list[tuple[int, int, str]]:
        """Reads one netlink datagram, and returns its acknowledgements as (sequence, errno or 0, error text)."""
        return [
            (sequence, *_acknowledgement(flags, body))
            for kind, flags, sequence, body in self._receive(description)
            if kind == _NLMSG_ERROR
        ]

    def drain(self) -> None:
        """Discards queued responses to abandoned requests."""
        try:
            while True:
                self._socket.recv(_READ_BYTES, socket.MSG_DONTWAIT)
        except OSError:
            return

    def _receive(self, description: str) -> list[_Message]:
        try:
            data = self._socket.recv(_READ_BYTES, socket.MSG_DONTWAIT)
        except BlockingIOError as failure:
            raise KernelError(description, errno.ENODATA, reason="the kernel did not respond") from failure
        except OSError as failure:
            raise KernelError(description, failure.errno or errno.EIO) from failure
        messages = []
        offset = 0
        while offset + _HEADER.size <= len(data):
            length, kind, flags, sequence, _port = _HEADER.unpack_from(data, offset)
            if length < _HEADER.size:
                break
            messages.append(_Message(kind, flags, sequence, data[offset + _HEADER.size : offset + length]))
            offset += (length + 3) & ~3
        return messages

    def query(self, request: Request) -> list[bytes]:
        """Sends a netlink request whose response fits into one datagram, and returns the response's message bodies.

        Raises:
            KernelError: The kernel rejected the request or did not respond.
        """
        request_sequence, data = self.frame(request, acknowledge=False)
        self.send(data, request.description)
        bodies = []
        for kind, flags, sequence, body in self._receive(request.description):
            if sequence == request_sequence and kind == _NLMSG_ERROR:
                number, detail = _acknowledgement(flags, body)
                raise KernelError(request.description, number, reason=detail)
            if sequence == request_sequence:
                bodies.append(body)
        return bodies

    def dump(self, request: Request) -> list[bytes]:
        """Sends a netlink dump request, and returns the body of each message in the response.

        If the kernel's table changes during the dump, the dump is retried a few times before KernelError is raised.
        """
        for _ in range(_DUMP_TRIES):
            bodies, interrupted = self._dump_once(request)
            if not interrupted:
                return bodies
        raise KernelError(
            request.description, errno.EINTR, reason=f"the table changed during each of {_DUMP_TRIES} dumps"
        )

    def stream(self, request: Request) -> Iterator[bytes]:
        """Yields the messages of a dump as they arrive, for a table that may be too large to keep in memory.

        Unlike `dump`, it does not start again if the table changes. Raises KernelError if the dump fails.
        """
        _, data = self.frame(replace(request, flags=request.flags | NLM_F_ROOT_MATCH), acknowledge=False)
        self.send(data, request.description)
        while True:
            for kind, _, _, body in self._receive(request.description):
                if kind in (_NLMSG_DONE, _NLMSG_ERROR):
                    if number := _acknowledgement(0, body)[0]:
                        raise KernelError(request.description, number)
                    return
                yield body

    def _dump_once(self, request: Request) -> tuple[list[bytes], bool]:
        request_sequence, data = self.frame(
            Request(request.description, request.kind, request.flags | NLM_F_ROOT_MATCH, request.body),
            acknowledge=False,
        )
        self.send(data, request.description)
        bodies: list[bytes] = []
        interrupted = False
        while True:
            for kind, flags, sequence, body in self._receive(request.description):
                if sequence != request_sequence:
                    continue
                interrupted = interrupted or bool(flags & _NLM_F_DUMP_INTR)
                if kind == _NLMSG_DONE:
                    return bodies, interrupted
                if kind == _NLMSG_ERROR:
                    number, detail = _acknowledgement(flags, body)
                    if number in request.tolerated or number == 0:
                        return bodies, interrupted
                    raise KernelError(request.description, number, reason=detail)
                bodies.append(body)


def _acknowledgement(flags: int, body: bytes) -> tuple[int, str]:
    """Parses a netlink acknowledgement, and returns its errno (0 for success) and the kernel's error text, if any.

    The body consists of the negated errno, an echo of the request (only its header if capped) and optional attributes.
    """
    (number,) = struct.unpack_from("=i", body)
    detail = ""
    if flags & _NLM_F_ACK_TLVS:
        offset = 4 + _HEADER.size
        if not flags & _NLM_F_CAPPED:
            (original_length,) = struct.unpack_from("=I", body, 4)
            offset = 4 + ((original_length + 3) & ~3)
        message = parse_attributes(body, offset).get(_NLMSGERR_ATTR_MSG, b"")
        detail = message.rstrip(b"\0").decode("utf-8", "replace")
    return -number, detail
