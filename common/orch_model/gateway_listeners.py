"""The protocol with which orchd passes listening sockets to the gateway.

The gateway's standard input is a SOCK_SEQPACKET socket. Each packet is a `GatewayListener` in JSON. A packet with a
file descriptor adds the listener, and a packet without a descriptor removes it.
"""

import json
import socket
from dataclasses import asdict, dataclass, field
from typing import Final, Literal

_PACKET_BYTES: Final = 4096
#: The file in the run directory that holds the address of the web UI while orchd listens for it.
WEB_UI_URL_FILE: Final = "page.url"
#: The kinds of listener that serve the web UI. The previous release's orchd sends these values to a newer gateway.
WEB_UI: Final = "page"
WEB_UI_TLS: Final = "page-tls"


@dataclass(frozen=True, slots=True)
class GatewayListener:
    """Describes a listening socket of the gateway: what it serves, and how its clients are authenticated."""

    #: Docker API clients are identified by their user ID ("local"), by their certificate ("tls"), or as the task that
    #: the other fields describe ("task"). "page" and "page-tls" serve the web UI, where people sign in.
    kind: Literal["local", "tls", "task", "page", "page-tls"]
    task_id: str = ""
    task_name: str = field(default="", compare=False)
    role: str = field(default="", compare=False)
    team: str = field(default="", compare=False)

    @property
    def is_web_ui(self) -> bool:
        """Whether the socket serves the web UI."""
        return self.kind in (WEB_UI, WEB_UI_TLS)


def send_listener(channel: socket.socket, listener: GatewayListener, listening: socket.socket | None) -> None:
    """Passes a listening socket to the gateway, or tells it to remove the listener if `listening` is None."""
    socket.send_fds(channel, [json.dumps(asdict(listener)).encode()], [listening.fileno()] if listening else [])


def receive_listener(channel: socket.socket) -> tuple[GatewayListener, socket.socket | None]:
    """Receives the next listener from orchd, with its socket, or with None if the listener is to be removed.

    Raises:
        EOFError: orchd has closed the channel.
    """
    packet, descriptors, _, _ = socket.recv_fds(channel, _PACKET_BYTES, 1)
    if not packet:
        raise EOFError
    return GatewayListener(**json.loads(packet)), socket.socket(fileno=descriptors[0]) if descriptors else None
