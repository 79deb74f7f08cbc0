"""Connects to a manager or to the local daemon.

The target is the first of ``--host``, ``ORCH_HOST``, ``ORCH_CONTEXT``, the current context and the local Unix socket. A
user's own rootless daemon takes precedence over the system daemon. A host is ``unix:///path``, ``tcp://HOST:PORT`` or a
context name. TCP connections authenticate with the certificate of a context.
"""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import grpc.aio

from orch_cli.contexts import DEFAULT, Context, ContextStore
from orch_cli.errors import CliError, UsageError
from orch_cli.failover import FailoverChannel
from orch_cli.local_socket import CONTEXT_VARIABLE, DAEMON_SOCKET, HOST_VARIABLE, own_socket, plain_socket
from orch_cli.missing_manager import missing_manager_error
from orch_cli.stale import StaleChannel, allows_stale_reads
from orch_proto import daemon_pb2, defaults
from orch_proto.ca_pb2_grpc import CAStub
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.daemon_pb2_grpc import DaemonStub
from orch_rpc.addresses import parse_address
from orch_rpc.channels import unix_channel
from orch_rpc.errors import OrchError, rpc_errors
from orch_rpc.identity import Identity
from orch_rpc.tls import manager_channel

if TYPE_CHECKING:
    from orch_proto.ca_pb2_grpc import CAAsyncStub
    from orch_proto.control_pb2_grpc import ControlAsyncStub
    from orch_proto.daemon_pb2_grpc import DaemonAsyncStub

_CONNECT_TIMEOUT_S: Final = 5.0
_DAEMON_START_S: Final = 8.0


class Target(NamedTuple):
    """The location of a manager: either a local socket or a context."""

    socket: str | None = None
    context: Context | None = None


def default_host() -> str:
    """Returns the address of the local manager."""
    return f"unix://{own_socket()}"


def find_target(host: str = "") -> Target:
    """Resolves ``host``, falling back to the environment, the current context and the local socket.

    Raises:
        UsageError: the address is invalid.
        CliError: the context does not exist, or no context has a certificate for the address.
    """
    text = plain_socket(host) or host or os.environ.get(HOST_VARIABLE, "")
    if text:
        return _read_host(text)

    contexts = ContextStore()
    name = os.environ.get(CONTEXT_VARIABLE, "") or contexts.current()
    return _read_host(default_host()) if name == DEFAULT else Target(context=contexts.load(name))


def _read_host(text: str) -> Target:
    if text.startswith("/"):
        return Target(socket=text)
    scheme, separator, rest = text.partition("://")
    if separator and scheme == "unix" and rest.startswith("/"):
        return Target(socket=rest)
    if separator and scheme == "tcp":
        return Target(context=_context_for(rest))
    advice = "use unix:///path/to/manager.sock, tcp://HOST:2377 or the name of a context"
    if separator:
        raise UsageError(f"cannot use the host {text!r}", f"{scheme} is not supported", advice)

    contexts = ContextStore()
    if text not in contexts.names():
        raise UsageError(f"cannot use the host {text!r}", "it is neither an address nor the name of a context", advice)
    return Target(context=contexts.load(text))


def _context_for(address: str) -> Context:
    """Returns the context for an address: one that lists it, or else the current one, or else the only one."""
    endpoint = str(parse_address(address))
    contexts = ContextStore()
    candidates = contexts.load_intact()
    current = os.environ.get(CONTEXT_VARIABLE, "") or contexts.current()
    found = (
        [each for each in candidates if endpoint in each.endpoints and each.name == current]
        or [each for each in candidates if endpoint in each.endpoints]
        or [each for each in candidates if each.name == current != DEFAULT]
        or (candidates if len(candidates) == 1 else [])
    )
    if not found:
        raise CliError(
            f"cannot use the host tcp://{address}",
            "a certificate is needed, and no context has one for it",
            "ask an admin to run orch cluster user add, then run: orch context import NAME FILE",
        )
    return replace(found[0], endpoints=(endpoint,))


def manager_socket(host: str = "") -> str:
    """Returns the local manager's socket, for commands that cannot run remotely.

    Raises:
        UsageError: the target is remote.
    """
    target = find_target(host)
    if target.socket is None:
        assert target.context is not None, "a target has a socket or a context"
        raise UsageError(
            "this command must run on the node itself",
            f"the context {target.context.name!r} refers to a remote manager",
            f"log in to that node, or select this host with: orch --host {default_host()} ...",
        )
    return target.socket


def daemon_socket(host: str = "") -> str:
    """Returns the daemon's socket, which is next to the manager's."""
    return os.path.join(os.path.dirname(manager_socket(host)), DAEMON_SOCKET)


def check_socket(path: str, peer: str, advice: str) -> None:
    """Checks that a socket accepts connections. This fails faster than gRPC, and with a clearer error.

    Raises:
        CliError: nothing is listening, or access is denied.
    """
    probe = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    probe.settimeout(_CONNECT_TIMEOUT_S)
    try:
        probe.connect(path)
    except FileNotFoundError as error:
        raise CliError(f"cannot reach {peer}", f"there is no socket {path}", advice) from error
    except PermissionError as error:
        why = f"permission denied for the socket {path}"
        raise CliError(f"cannot reach {peer}", why, "run it as root, or join the group orch") from error
    except OSError as error:
        raise CliError(
            f"cannot reach {peer}", f"nothing is listening on {path} ({error.strerror or error})", advice
        ) from error
    finally:
        probe.close()


_MANAGER_ADVICE: Final = (
    "check that orchd is running and this node is a manager; create a cluster with `orch cluster init`, try "
    "one with `orch playground up`, or select one with --host or ORCH_HOST"
)


async def _check_manager_socket(path: str) -> None:
    """Raises `CliError` if no manager listens, with the daemon's explanation if the daemon answers."""
    try:
        check_socket(path, "the manager", _MANAGER_ADVICE)
    except CliError as error:
        if os.path.basename(path) != os.path.basename(own_socket()) or not os.access(daemon_socket(path), os.W_OK):
            raise

        timeout_s = defaults.CLIENT_PROBE_TIMEOUT_MS / 1000
        try:
            async with daemon(path) as stub:
                with calling("query this node's daemon"):
                    info = await stub.NodeInfo(daemon_pb2.NodeInfoRequest(), timeout=timeout_s)
        except (CliError, OrchError):
            raise error from None
        raise missing_manager_error(info) from error


@asynccontextmanager
async def _manager_channel(host: str) -> AsyncIterator[Any]:
    """Opens a `FailoverChannel` to the local socket or to the managers of a context."""
    target = find_target(host)
    if target.socket is not None:
        await _check_manager_socket(target.socket)
    channels = _open_channels(target)  # first: orch_rpc restricts grpc to TLS 1.3 when it is imported

    try:
        failover = FailoverChannel(channels, stale=allows_stale_reads())
        await failover.select()  # if no manager answers, the first call reports the reason
        yield failover
    finally:
        for channel in channels.values():
            await channel.close(None)


def _open_channels(target: Target) -> dict[str, grpc.aio.Channel]:
    if target.socket is not None:
        return {target.socket: unix_channel(target.socket)}
    context = target.context
    assert context is not None, "a target has a socket or a context"

    identity = Identity(context.certificate.encode(), context.key.encode(), context.roots.encode())
    return {endpoint: manager_channel(parse_address(endpoint), identity) for endpoint in context.endpoints}


@asynccontextmanager
async def control(host: str = "") -> AsyncIterator[ControlAsyncStub]:
    """Yields a stub for the control API.

    Raises:
        CliError: no manager is reachable.
        OrchError: a call fails.
    """
    async with _manager_channel(host) as channel:
        chosen: Any = StaleChannel(channel) if allows_stale_reads() else channel
        yield ControlStub(chosen)


@asynccontextmanager
async def authority(host: str = "") -> AsyncIterator[CAAsyncStub]:
    """Yields a stub for the certificate authority.

    Raises:
        CliError: no manager is reachable.
        OrchError: a call fails.
    """
    async with _manager_channel(host) as channel:
        yield CAStub(channel)


def _start_advice() -> str:
    if os.geteuid() == 0:
        return "start it: systemctl start orchd, or `orch playground up`"
    return "start a rootless daemon with `orchd &`, or the system daemon with: sudo systemctl start orchd"


async def wait_for_daemon(host: str = "") -> None:
    """Waits briefly for the daemon's socket to appear, so that a command can directly follow `orchd &`."""
    deadline = time.monotonic() + _DAEMON_START_S
    while time.monotonic() < deadline:
        # Resolve the path each time: it changes when a rootless daemon starts.
        if os.access(daemon_socket(host), os.F_OK):
            return
        await asyncio.sleep(0.05)


@asynccontextmanager
async def daemon(host: str = "") -> AsyncIterator[DaemonAsyncStub]:
    """Yields a stub for the local daemon.

    Raises:
        CliError: the daemon is not running.
        OrchError: a call fails.
    """
    path = daemon_socket(host)
    check_socket(path, "the node's daemon", _start_advice())

    async with unix_channel(path) as channel:
        yield DaemonStub(channel)


@contextmanager
def calling(action: str) -> Iterator[None]:
    """Translates gRPC errors into `OrchError`. ``action`` completes the message "cannot ..."."""
    with rpc_errors(action):
        yield
