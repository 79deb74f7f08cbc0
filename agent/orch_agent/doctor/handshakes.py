"""Tests whether ports can be reached, without the applications behind them noticing.

A complete connection would appear in an application's log, and MySQL even blocks a host after too many connections that
do not log in. Like those of `probe_packets`, the functions block, and are meant to run in threads.
"""

import errno
import select
import socket
import struct
import time
from collections.abc import Collection
from contextlib import ExitStack, suppress
from enum import Enum
from typing import Final

#: An IP address and a port.
Target = tuple[str, int]
_RESET_ON_CLOSE: Final = struct.pack("ii", 1, 0)
_IP_RECVERR: Final = 11  # linux/in.h
#: The start of struct sock_extended_err, up to the ICMP type and code (linux/errqueue.h).
_ICMP_ERROR: Final = struct.Struct("=5xBB")
_TIME_EXCEEDED, _PORT_UNREACHABLE = (11, 0), (3, 3)
#: The host forwards a datagram with this time to live, and the network's router discards it.
_HOPS_TO_ROUTER: Final = 2
#: The kernel sends each host about one ICMP error per second, after a short burst.
_ICMP_INTERVAL_S: Final = 1.1
_DATAGRAM_TRIES: Final = 2
#: If a third of a service's tasks can be reached, all of these handshakes miss them in one of 650 checks.
_REPETITIONS: Final = 16
#: So many handshakes need no time for a retransmission.
_REPETITION_TIMEOUT_S: Final = 0.5


class Answer(Enum):
    """How a TCP port has answered the first packet of a connection."""

    ACCEPTED = "accepted"
    #: Nothing listens on the port, or a firewall pretends so.
    REFUSED = "refused"
    #: The packet was dropped, or it was rejected as prohibited or unroutable.
    NONE = "none"


def tcp_handshakes(targets: Collection[Target], timeout_s: float, *, mark: int = 0) -> dict[Target, Answer]:
    """Starts a TCP handshake with all targets at once, aborts each before its last step, and returns the answers.

    The packets get the packet mark `mark`, which needs CAP_NET_ADMIN unless it is 0.
    """
    return dict.fromkeys(targets, Answer.NONE) | dict(_answered_handshakes(targets, timeout_s, mark))


def repeat_handshakes(targets: Collection[Target], *, mark: int = 0) -> dict[Target, Answer]:
    """Tries each target many times at once, and returns the best answer of those that answer at all.

    Each connection to a published port goes to a random task, which may be out of reach or may not listen yet. That
    makes some handshakes fail, whereas a firewall makes all of them fail. `mark` is as in `tcp_handshakes`.
    """
    answers = _answered_handshakes(list(targets) * _REPETITIONS, _REPETITION_TIMEOUT_S, mark)
    accepted = {target: answer for target, answer in answers if answer == Answer.ACCEPTED}
    return dict(answers) | accepted


def _answered_handshakes(targets: Collection[Target], timeout_s: float, mark: int) -> list[tuple[Target, Answer]]:
    answers = []
    waiting: dict[int, tuple[Target, socket.socket]] = {}
    ready = select.poll()
    with ExitStack() as sockets:
        for target in targets:
            with suppress(OSError):
                sock = sockets.enter_context(_start_handshake(target, mark))
                waiting[sock.fileno()] = (target, sock)
                ready.register(sock, select.POLLOUT)
        deadline = time.monotonic() + timeout_s
        while waiting and (events := ready.poll(max(deadline - time.monotonic(), 0) * 1000)):
            for fd, _ in events:
                target, sock = waiting.pop(fd)
                error = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
                ready.unregister(fd)
                sock.close()
                if error in (0, errno.ECONNREFUSED):
                    answers.append((target, Answer.REFUSED if error else Answer.ACCEPTED))
    return answers


def _start_handshake(target: Target, mark: int) -> socket.socket:
    """Sends a SYN to the target, and returns the socket. Raises OSError if the packet cannot be sent."""
    address, _ = target
    with ExitStack() as undo:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        sock = undo.enter_context(socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK))
        # The kernel now delays the ACK that would complete the handshake by 200 ms, and the reset arrives first.
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 0)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET_ON_CLOSE)
        if mark:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, mark)
        with suppress(BlockingIOError):
            sock.connect(target)
        undo.pop_all()
        return sock


def reaches_router(target: Target) -> bool:
    """Returns whether the next host forwards a datagram for a published UDP port to a network's router. IPv4 only.

    UDP has no handshake. So, as with traceroute, the datagram expires at the router, which answers with an ICMP error.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sock:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, _HOPS_TO_ROUTER)
        sock.setsockopt(socket.IPPROTO_IP, _IP_RECVERR, 1)
        errors = select.poll()
        errors.register(sock, select.POLLERR)
        for _ in range(_DATAGRAM_TRIES):
            sock.sendto(b"", target)
            if errors.poll(_ICMP_INTERVAL_S * 1000):
                _, ((_, _, details), *_), _, _ = sock.recvmsg(0, 512, socket.MSG_ERRQUEUE)
                # The router itself answers "port unreachable" while the service has no tasks.
                return _ICMP_ERROR.unpack_from(details) in (_TIME_EXCEEDED, _PORT_UNREACHABLE)
    return False
