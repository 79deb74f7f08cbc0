"""The delay line: a process that adds latency by forwarding frames between playground nodes and the bridge.

Many kernels are built without netem, so the delay is implemented in user space. The process runs in the network
namespace of the playground's bridge, as ``python -m orch_playground.delay_line NODE=DELAY_MS,JITTER_MS …``. It prints
``ready`` once its TAP devices exist, and runs until it is killed, which removes them.
"""

import contextlib
import os
import random
import select
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

if sys.platform != "win32":
    import fcntl

#: Queue capacity per direction. Further frames are dropped, as in a switch with full buffers.
MAX_FRAMES: Final = 20_000
_MAX_FRAME_BYTES: Final = 66 * 1024
_BATCH_FRAMES: Final = 64

# include/uapi/linux/if_tun.h
_TUNSETIFF: Final = 0x400454CA
_IFF_TAP: Final = 0x0002
_IFF_NO_PI: Final = 0x1000
_IFF_VNET_HDR: Final = 0x4000
# include/uapi/linux/if_packet.h, if_ether.h
_PACKET_ADD_MEMBERSHIP: Final = 1
_PACKET_VNET_HDR: Final = 15
_PACKET_IGNORE_OUTGOING: Final = 23
_PACKET_MR_PROMISC: Final = 1
_SOL_PACKET: Final = 263
_ETH_P_ALL: Final = 3


def tap_name(node: str) -> str:
    """Returns the name of the TAP device that connects a delayed node to the bridge."""
    return f"late-{node}"


class DelayQueue:
    """A FIFO queue that delays the frames in one direction of a link.

    Args:
        send: Forwards a frame.
        delay_s: The minimum delay.
        jitter_s: The maximum extra delay.
        rng: The source of jitter.
    """

    def __init__(self, send: Callable[[bytes], object], delay_s: float, jitter_s: float, rng: random.Random) -> None:
        self._send = send
        self._delay_s = delay_s
        self._jitter_s = jitter_s
        self._rng = rng
        self._waiting: deque[tuple[float, bytes]] = deque()
        self._last_due_s = 0.0

    def enqueue(self, frame: bytes, now_s: float) -> None:
        """Queues a frame, or drops it if the queue is full."""
        if len(self._waiting) < MAX_FRAMES:
            due_s = now_s + self._delay_s + self._jitter_s * self._rng.random()
            self._last_due_s = max(due_s, self._last_due_s)  # Jitter must not reorder frames.
            self._waiting.append((self._last_due_s, frame))

    def send_due(self, now_s: float) -> None:
        """Sends the frames that are due, dropping any that the receiver cannot accept."""
        while self._waiting and self._waiting[0][0] <= now_s:
            with contextlib.suppress(OSError):
                self._send(self._waiting.popleft()[1])

    @property
    def next_due_s(self) -> float | None:
        """The monotonic time at which the next frame must be sent, or None if the queue is empty."""
        return self._waiting[0][0] if self._waiting else None


def open_tap(name: str) -> int:
    """Opens a TAP device with virtio headers, which preserve checksum offload information."""
    tap = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(tap, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI | _IFF_VNET_HDR))
    return tap


def open_packet_socket(port: str) -> socket.socket:
    """Opens a raw packet socket on the switch's end of a node's link, to read and write the node's frames."""
    link = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
    link.setsockopt(_SOL_PACKET, _PACKET_VNET_HDR, 1)
    link.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
    link.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8 << 20)
    request = struct.pack("iHH8s", socket.if_nametoindex(port), _PACKET_MR_PROMISC, 0, b"")
    link.setsockopt(_SOL_PACKET, _PACKET_ADD_MEMBERSHIP, request)
    link.bind((port, _ETH_P_ALL))
    return link


def serve(nodes: dict[str, tuple[float, float]]) -> None:
    """Forwards the frames of the given nodes in both directions with a delay, until the process is killed.

    Args:
        nodes: The delay and jitter in seconds, by the name of each node's switch port.
    """
    rng = random.Random()  # noqa: S311 - not used for security
    poll = select.epoll()
    inputs: dict[int, tuple[Callable[[], bytes], DelayQueue]] = {}
    for port, (delay_s, jitter_s) in nodes.items():
        tap = open_tap(tap_name(port))
        link = open_packet_socket(port)
        outward = DelayQueue(partial(os.write, tap), delay_s, jitter_s, rng)
        inward = DelayQueue(link.send, delay_s, jitter_s, rng)
        inputs[link.fileno()] = (partial(link.recv, _MAX_FRAME_BYTES), outward)
        inputs[tap] = (partial(os.read, tap, _MAX_FRAME_BYTES), inward)
    for number in inputs:
        poll.register(number, select.EPOLLIN)
    print("ready", flush=True)
    queues = [queue for _, queue in inputs.values()]
    while True:
        due = [queue.next_due_s for queue in queues if queue.next_due_s is not None]
        wait_s = max(0.0, min(due) - time.monotonic()) if due else -1.0
        for number, event in poll.poll(wait_s):
            receive, queue = inputs[number]
            if not _receive_batch(receive, queue) or event & (select.EPOLLERR | select.EPOLLHUP):
                poll.unregister(number)  # the node was powered off, which removed its link
        now_s = time.monotonic()
        for queue in queues:
            queue.send_due(now_s)


def _receive_batch(receive: Callable[[], bytes], queue: DelayQueue) -> bool:
    """Reads a limited batch of frames from an interface into a delay queue. Returns False if the interface is gone."""
    try:
        for _ in range(_BATCH_FRAMES):
            queue.enqueue(receive(), time.monotonic())
    except BlockingIOError:
        return True
    except OSError:
        return False
    return True


def main() -> None:
    """Runs the delay line for the NODE=DELAY_MS,JITTER_MS arguments on the command line."""
    nodes = {}
    for word in sys.argv[1:]:
        port, _, times = word.partition("=")
        delay_ms, jitter_ms = (float(part) for part in times.split(","))
        nodes[port] = (delay_ms / 1000, jitter_ms / 1000)
    serve(nodes)


if __name__ == "__main__":
    main()
