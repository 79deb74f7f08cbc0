"""The way to a manager or to the node's daemon: where they listen, and calls whose failures have three parts.

Where to: ``--host``, else ``ORCH_HOST``, else ``ORCH_CONTEXT``, else the context in use (``orch context use``), else
the unix socket of this host: of the user's own orchd, if they run one without root, or of the system's. A host is
``unix:///path``, ``tcp://HOST:PORT``, or the name of a context; over TCP one shows the certificate of a context.

grpc is imported only when a command really talks to somebody: it costs more start-up time than all the rest.
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from orch_cli.errors import CliError, UsageError
from orch_cli.local_socket import CONTEXT_VARIABLE, DAEMON_SOCKET, HOST_VARIABLE, own_socket

if TYPE_CHECKING:
    import grpc.aio

    from orch_cli.contexts import Context
    from orch_proto.ca_pb2_grpc import CAAsyncStub
    from orch_proto.control_pb2_grpc import ControlAsyncStub
    from orch_proto.daemon_pb2_grpc import DaemonAsyncStub

_CONNECT_TIMEOUT_S: Final = 5.0
_COMES_UP_S: Final = 8.0


@dataclass(frozen=True, slots=True)
class Target:
    """Where to reach a manager: a socket of this host, or over TLS what a context says."""

    socket: Path | None = None
    context: Context | None = None


def default_host() -> str:
    """This host's own node."""
    return f"unix://{own_socket()}"


def find_target(host: str = "") -> Target:
    """Whom the user means; see the module for the order.

    Raises:
        UsageError: for an address that is none.
        CliError: for a context that is not there, or has no certificate for the address.
    """
    text = host or os.environ.get(HOST_VARIABLE, "")
    if text:
        return _read_host(text)
    from orch_cli.contexts import DEFAULT, ContextStore

    contexts = ContextStore()
    name = os.environ.get(CONTEXT_VARIABLE, "") or contexts.current()
    return _read_host(default_host()) if name == DEFAULT else Target(context=contexts.load(name))


def _read_host(text: str) -> Target:
    if text.startswith("/"):
        return Target(socket=Path(text))
    scheme, separator, rest = text.partition("://")
    if separator and scheme == "unix" and rest.startswith("/"):
        return Target(socket=Path(rest))
    if separator and scheme == "tcp":
        return Target(context=_context_for(rest))
    advice = "write unix:///path/to/manager.sock, tcp://HOST:2377 or the name of a context"
    if separator:
        raise UsageError(f"cannot use the host {text!r}", f"{scheme} is not supported", advice)
    from orch_cli.contexts import DEFAULT, ContextStore

    if text == DEFAULT:
        return _read_host(default_host())
    contexts = ContextStore()
    if text not in contexts.names():
        raise UsageError(f"cannot use the host {text!r}", "it is neither an address nor the name of a context", advice)
    return Target(context=contexts.load(text))


def _context_for(address: str) -> Context:
    """The context whose certificate goes with an address: one that names it, else the one in use, else the only one."""
    from orch_cli.contexts import DEFAULT, ContextStore
    from orch_rpc.addresses import parse_address

    wanted = str(parse_address(address))
    contexts = ContextStore()
    every = contexts.load_intact()
    current = os.environ.get(CONTEXT_VARIABLE, "") or contexts.current()
    found = (
        [each for each in every if wanted in each.endpoints and each.name == current]
        or [each for each in every if wanted in each.endpoints]
        or [each for each in every if each.name == current != DEFAULT]
        or (every if len(every) == 1 else [])
    )
    if not found:
        raise CliError(
            f"cannot use the host tcp://{address}",
            "a certificate is needed, and no context has one for it",
            "import one that an admin made with orch cluster user add: orch context import NAME FILE",
        )
    return replace(found[0], endpoints=(wanted,))


def manager_socket(host: str = "") -> Path:
    """The manager's socket on this host, for what only works there.

    Raises:
        UsageError: when another host is meant.
    """
    target = find_target(host)
    if target.socket is None:
        assert target.context is not None, "a target is one or the other"
        raise UsageError(
            "this works on the node's own host only",
            f"the context {target.context.name!r} is of a manager elsewhere",
            f"log in there; or for this host: orch --host {default_host()} ...",
        )
    return target.socket


def daemon_socket(host: str = "") -> Path:
    """The daemon's socket, beside the manager's."""
    return manager_socket(host).with_name(DAEMON_SOCKET)


def check_socket(path: Path, who: str, advice: str) -> None:
    """Whether somebody listens: quicker, and clearer when not, than a channel's own attempt.

    Raises:
        CliError: nobody does, or the socket may not be used.
    """
    probe = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    probe.settimeout(_CONNECT_TIMEOUT_S)
    try:
        probe.connect(str(path))
    except FileNotFoundError as error:
        raise CliError(f"cannot reach {who}", f"there is no socket {path}", advice) from error
    except PermissionError as error:
        why = f"you may not use the socket {path}"
        raise CliError(f"cannot reach {who}", why, "run it as root, or join the group orch") from error
    except OSError as error:
        raise CliError(
            f"cannot reach {who}", f"nobody listens on {path} ({error.strerror or error})", advice
        ) from error
    finally:
        probe.close()


_MANAGER_ADVICE: Final = (
    "is orchd running, and this node a manager? `orch cluster init` makes a cluster, `orch playground up` one to try; "
    "--host or ORCH_HOST point elsewhere"
)


async def _check_manager_socket(path: Path) -> None:
    """Raises `CliError` if no manager listens, with the daemon's explanation if the daemon answers."""
    try:
        check_socket(path, "the manager", _MANAGER_ADVICE)
    except CliError as error:
        if path.name != Path(own_socket()).name or not os.access(path.with_name(DAEMON_SOCKET), os.W_OK):
            raise
        from orch_cli.missing_manager import missing_manager_error
        from orch_proto import daemon_pb2, defaults
        from orch_rpc.errors import OrchError

        timeout_s = defaults.CLIENT_PROBE_TIMEOUT_MS / 1000
        try:
            async with daemon(str(path)) as stub:
                with calling("ask this node's daemon"):
                    info = await stub.NodeInfo(daemon_pb2.NodeInfoRequest(), timeout=timeout_s)
        except (CliError, OrchError):
            raise error from None
        raise missing_manager_error(info) from error


@asynccontextmanager
async def _manager_channel(host: str) -> AsyncIterator[Any]:
    """A `FailoverChannel` to the local socket, or to all managers of a context."""
    target = find_target(host)
    if target.socket is not None:
        await _check_manager_socket(target.socket)
    channels = _open_channels(target)  # first: orch_rpc restricts grpc to TLS 1.3 when it is imported
    from orch_cli.failover import FailoverChannel
    from orch_cli.stale import wants_stale

    try:
        failover = FailoverChannel(channels, stale=wants_stale())
        await failover.select()  # if no manager answers, the first call reports the reason
        yield failover
    finally:
        for channel in channels.values():
            await channel.close(None)


def _open_channels(target: Target) -> dict[str, grpc.aio.Channel]:
    if target.socket is not None:
        from orch_rpc.channels import unix_channel

        return {str(target.socket): unix_channel(target.socket)}
    context = target.context
    assert context is not None, "a target is one or the other"
    from orch_rpc.addresses import parse_address
    from orch_rpc.identity import Identity
    from orch_rpc.tls import manager_channel

    identity = Identity(context.certificate.encode(), context.key.encode(), context.roots.encode())
    return {endpoint: manager_channel(parse_address(endpoint), identity) for endpoint in context.endpoints}


@asynccontextmanager
async def control(host: str = "") -> AsyncIterator[ControlAsyncStub]:
    """A manager's control API.

    Raises:
        CliError: when no manager is reachable.
        OrchError: when a call inside fails.
    """
    async with _manager_channel(host) as channel:
        from orch_cli.stale import StaleChannel, wants_stale
        from orch_proto.control_pb2_grpc import ControlStub

        chosen: Any = StaleChannel(channel) if wants_stale() else channel
        yield ControlStub(chosen)


@asynccontextmanager
async def authority(host: str = "") -> AsyncIterator[CAAsyncStub]:
    """A manager's certificate authority.

    Raises:
        CliError: when no manager is reachable.
        OrchError: when a call inside fails.
    """
    async with _manager_channel(host) as channel:
        from orch_proto.ca_pb2_grpc import CAStub

        yield CAStub(channel)


def _how_to_start() -> str:
    if os.geteuid() == 0:
        return "start it: systemctl start orchd, or `orch playground up`"
    return "start one of your own, as yourself: `orchd &`; or the host's: sudo systemctl start orchd"


async def daemon_comes_up(host: str = "") -> None:
    """Waits some seconds for a daemon that may have been started just before: `orchd &` and then a command."""
    deadline = time.monotonic() + _COMES_UP_S
    while time.monotonic() < deadline:
        # Looked for anew each time: a user's own daemon is seen once it is there.
        if daemon_socket(host).exists():
            return
        await asyncio.sleep(0.05)


@asynccontextmanager
async def daemon(host: str = "") -> AsyncIterator[DaemonAsyncStub]:
    """The node's own daemon.

    Raises:
        CliError: when it does not run.
        OrchError: when a call inside fails.
    """
    path = daemon_socket(host)
    check_socket(path, "the node's daemon", _how_to_start())
    from orch_rpc.channels import unix_channel  # first: orch_rpc holds grpc to TLS 1.3

    async with unix_channel(path) as channel:
        from orch_proto.daemon_pb2_grpc import DaemonStub

        yield DaemonStub(channel)


@contextmanager
def calling(doing: str) -> Iterator[None]:
    """Turns gRPC's errors into ours; ``doing`` as in "cannot list the services"."""
    from orch_rpc.errors import rpc_errors

    with rpc_errors(doing):
        yield
