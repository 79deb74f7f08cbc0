"""Creates gRPC channels to Unix sockets and to managers, and defines their options.

The credentials for a TLS channel come from `tls.py`, which derives them from an identity.
"""

import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import grpc.aio

from orch_proto import defaults
from orch_rpc.addresses import Address

#: The server name that clients verify, regardless of the address. Only manager certificates contain it.
MANAGER_SERVER_NAME: Final = "manager.orch"
#: The metadata with which a client allows a stale read: the manager may answer from its own state, without a quorum.
STALE_METADATA: Final = (("orch-stale", "1"),)
#: The HTTP/2 flow-control window of a stream. It allows about 40 MiB per second at a round-trip time of 25 ms. A
#: stream that is not read holds this much memory, before any budget can count it (decision 127).
WINDOW_BYTES: Final = 1 << 20
#: Options for both clients and servers. Keepalive detects a frozen peer, whose socket stays open.
COMMON_OPTIONS: Final[tuple[tuple[str, int], ...]] = (
    ("grpc.keepalive_time_ms", defaults.RPC_TIMEOUT_MS),
    ("grpc.keepalive_timeout_ms", defaults.NODE_CALL_TIMEOUT_MS),
    # The flow-control window is fixed. To adapt it, gRPC would send a ping after each heartbeat and each answer.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", WINDOW_BYTES),
    ("grpc.http2.max_frame_size", WINDOW_BYTES),
)
#: Options for all clients.
CLIENT_OPTIONS: Final[tuple[tuple[str, int | str], ...]] = (
    *COMMON_OPTIONS,
    ("grpc.max_receive_message_length", defaults.RESPONSE_BYTES),
    ("grpc.max_send_message_length", defaults.REQUEST_BYTES),
    ("grpc.http2.max_pings_without_data", 0),
    ("grpc.initial_reconnect_backoff_ms", defaults.AGENT_BACKOFF_FIRST_MS),
    # Despite its name, this is the time limit of a connection attempt (gRPC's MIN_CONNECT_TIMEOUT).
    ("grpc.min_reconnect_backoff_ms", defaults.CONNECT_TIMEOUT_MS),
    ("grpc.max_reconnect_backoff_ms", defaults.AGENT_BACKOFF_LAST_MS),
    ("grpc.enable_http_proxy", 0),
    ("grpc.default_authority", "orch"),
)
#: Overrides of the client options for an agent's channel to a manager. Keepalive is relaxed because the session has its
#: own heartbeats and timeouts. The connect timeout is longer, so that a busy manager does not lose a handshake that it
#: has almost finished.
SESSION_OPTIONS: Final[tuple[tuple[str, int], ...]] = (
    ("grpc.keepalive_time_ms", defaults.SESSION_KEEPALIVE_MS),
    ("grpc.min_reconnect_backoff_ms", defaults.RPC_TIMEOUT_MS),
)


def unix_channel(path: Path | str, overrides: Iterable[tuple[str, int]] = ()) -> grpc.aio.Channel:
    """Returns a channel to a Unix socket. It connects on first use, and the caller must close it."""
    # Connecting is cheap, and a long backoff would fail calls to a process that has already restarted.
    options = dict(CLIENT_OPTIONS) | {"grpc.max_reconnect_backoff_ms": defaults.AGENT_BACKOFF_FIRST_MS}
    options.update(overrides)
    return grpc.aio.insecure_channel(f"unix:{Path(path).absolute()}", options=list(options.items()))


def tls_channel(
    address: Address | str, credentials: grpc.ChannelCredentials, overrides: Iterable[tuple[str, int]] = ()
) -> grpc.aio.Channel:
    """Returns a TLS channel to a manager. It connects on first use, and the caller must close it."""
    options = dict([*CLIENT_OPTIONS, *overrides, ("grpc.ssl_target_name_override", MANAGER_SERVER_NAME)])
    return grpc.aio.secure_channel(str(address), credentials, options=list(options.items()))


def is_listening(path: Path) -> bool:
    """Returns whether a Unix socket accepts connections.

    Checking that the file exists is not enough, because a killed process leaves it behind.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        return probe.connect_ex(str(path)) == 0
