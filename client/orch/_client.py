"""`connect`, and the client that it yields."""

from __future__ import annotations

import os
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final

import grpc.aio

from orch._backups import Backups
from orch._cluster import ClusterHandle
from orch._connection.connection import Connection, Metadata, check_socket
from orch._connection.contexts import Context
from orch._connection.failover import PROBE_TIMEOUT_S, FailoverChannel
from orch._connection.notices import NoticeHandler, log_notice
from orch._connection.principal import Principal, acting_as
from orch._connection.ssh import ssh_channel
from orch._connection.targets import MANAGER_SOCKET, find_target
from orch._containers.handle import Containers
from orch._daemon import connect_daemon
from orch._images.handle import Images
from orch._jobs import Jobs
from orch._networks import Networks
from orch._nodes import Nodes
from orch._notifications import Notifications
from orch._registries import Registries
from orch._routes import Routes
from orch._secrets_configs import Configs, Secrets
from orch._services import Services
from orch._stacks import Stacks
from orch._tasks.handle import Tasks
from orch._teams import Teams
from orch._volumes import Volumes
from orch._web_ui import WebUi
from orch_model.nodes import missing_manager_reason
from orch_proto.control_pb2_grpc import ControlStub
from orch_rpc.addresses import parse_address
from orch_rpc.callers import LOGIN_KEY, WEB_UI_KEY
from orch_rpc.channels import STALE_METADATA, tls_channel, unix_channel
from orch_rpc.errors import OrchError, PermissionDenied, Unavailable

if sys.platform != "win32":
    import pwd

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

_MANAGER_ADVICE: Final = (
    "check that orchd is running and this node is a manager; create a cluster with `orch cluster init`, try "
    "one with `orch playground up`, or select one with --host or ORCH_HOST"
)


class Client:
    """A cluster, as one user may see and change it. Get one from `connect`.

    It has a handle for each kind of object: `stacks`, `services`, `jobs`, `tasks`, `containers`, `nodes`, `networks`,
    `routes`, `volumes`, `images`, `registries`, `secrets`, `configs`, `notifications`, `teams`, `cluster` and `web_ui`.
    Several asyncio tasks may share a client.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.stacks: Stacks = Stacks(connection)
        self.services: Services = Services(connection)
        self.jobs: Jobs = Jobs(connection)
        self.tasks: Tasks = Tasks(connection)
        self.containers: Containers = Containers(connection)
        self.nodes: Nodes = Nodes(connection)
        self.networks: Networks = Networks(connection)
        self.routes: Routes = Routes(connection)
        self.volumes: Volumes = Volumes(connection)
        self.backups: Backups = Backups(connection)
        self.images: Images = Images(connection)
        self.registries: Registries = Registries(connection)
        self.teams: Teams = Teams(connection)
        self.secrets: Secrets = Secrets(connection)
        self.configs: Configs = Configs(connection)
        self.notifications: Notifications = Notifications(connection)
        self.cluster: ClusterHandle = ClusterHandle(connection)
        self.web_ui: WebUi = WebUi(connection)

    def for_web_ui(self, user: Principal | None = None) -> Client:
        """Returns a client whose calls the audit log attributes to the web UI. It shares this client's connection.

        Args:
            user: the user to act as. Only a manager's Unix socket permits one.
        """
        return Client(self._connection.with_metadata(((WEB_UI_KEY, "1"), *acting_as(user))))

    def with_notices(self, on_notice: NoticeHandler) -> Client:
        """Returns a client that gives the notices of its calls to another handler. It shares this one's connection."""
        connection = self._connection.with_metadata(())
        connection.on_notice = on_notice
        return Client(connection)


@asynccontextmanager
async def connect(
    host: str | Context | list[Path] = "", *, stale: bool = False, on_notice: NoticeHandler = log_notice
) -> AsyncIterator[Client]:
    """Connects to a cluster for the duration of an ``async with`` block.

    If a context names several managers, the client uses one that has a quorum, and moves to another when it fails.
    Reads are repeated there. An interrupted write raises `OutcomeUnknown`. Calls that outlast the block raise
    `Cancelled`.

    Args:
        host: ``unix:///PATH`` of a manager's socket, ``ssh://[USER@]HOST[:PORT]``, ``tcp://HOST:PORT``, the name of a
            saved context, or a `Context`. The default is the first of ``$ORCH_HOST``, ``$ORCH_CONTEXT``, the current
            context and this machine's manager, as for the ``orch`` command. A TCP address takes its certificate from
            a saved context.
            A list names the sockets of several managers on this machine.
        stale: accept reads from a manager without a quorum. They may be out of date.
        on_notice: receives problems that do not end a call, such as a reconnection. The default logs them as
            warnings of the logger ``orch.client``.

    Raises:
        InvalidArgument: `host` is not a valid address, or its context is damaged.
        NotFound: there is no such context.
        Unavailable: no manager listens on the socket, or ssh fails. An unreachable TCP address fails the first call.
        PermissionDenied: the user may not open the socket.
        Unauthenticated: the context's certificate has expired.
    """
    target = host if isinstance(host, list) else find_target(host)
    if isinstance(target, str):
        await check_manager_socket(target)
    async with _open_channels(target, on_notice) as (channels, login):
        failover = FailoverChannel(channels, stale=stale, on_notice=on_notice)
        await failover.select()  # if no manager answers, the first call reports the reason
        local_socket = target if isinstance(target, str) else ""
        metadata: Metadata = STALE_METADATA if stale else ()
        if login:
            metadata += ((LOGIN_KEY, os.fsencode(login)),)
        yield Client(Connection(failover, metadata, on_notice=on_notice, local_socket=local_socket))


async def choose_manager(context: Context) -> str | None:
    """Returns the endpoint that `connect` would use now, for programs that take only one address.

    A context's only endpoint is returned without a check. Of several, None is returned if none answers.

    Raises:
        InvalidArgument: the context is damaged.
        Unauthenticated: its certificate has expired.
    """
    async with _open_channels(context, log_notice) as (channels, _):
        failover = FailoverChannel(channels, stale=False)
        return failover.current if await failover.select() else None


def own_login() -> str:
    """Returns the name of this process's user, as the Docker API finds it too."""
    try:
        return pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        return str(os.geteuid())


@asynccontextmanager
async def connect_control(host: str | Context = "") -> AsyncIterator[ControlAsyncStub]:
    """Yields the plain gRPC stub of the control API, for scripts that write its requests themselves.

    It calls the first manager of `host` (as in `connect`), does not fail over, and raises gRPC's own errors.
    """
    async with _open_channels(find_target(host), log_notice) as (channels, _):
        yield ControlStub(next(iter(channels.values())))


@asynccontextmanager
async def _open_channels(
    target: str | Context | list[Path], on_notice: NoticeHandler
) -> AsyncIterator[tuple[dict[str, grpc.aio.Channel], str]]:
    """Yields a channel for each manager, and the user's name on the node unless a certificate names them."""
    async with AsyncExitStack() as stack:
        if isinstance(target, Context) and target.ssh_url:
            channel, login = await stack.enter_async_context(ssh_channel(target.ssh_url, on_notice))
            yield {target.ssh_url: channel}, login
        else:
            channels = {name: await stack.enter_async_context(each) for name, each in _channels(target).items()}
            yield channels, own_login() if isinstance(target, str) else ""


def _channels(target: str | Context | list[Path]) -> dict[str, grpc.aio.Channel]:
    if isinstance(target, list):
        return {str(path): unix_channel(path) for path in target}
    if isinstance(target, str):
        return {target: unix_channel(target)}
    target.check_valid()
    addresses = {endpoint: parse_address(endpoint) for endpoint in target.endpoints}
    credentials = grpc.ssl_channel_credentials(target.roots.encode(), target.key.encode(), target.certificate.encode())
    return {endpoint: tls_channel(address, credentials) for endpoint, address in addresses.items()}


async def check_manager_socket(path: str) -> None:
    """Raises `Unavailable` if no manager listens, with the daemon's explanation if the daemon answers."""
    try:
        check_socket(path, "the manager", _MANAGER_ADVICE)
    except Unavailable as error:
        if os.path.basename(path) != MANAGER_SOCKET:
            raise
        try:
            async with connect_daemon(path) as daemon:
                info = await daemon.info(timeout_s=PROBE_TIMEOUT_S)
        except PermissionDenied:
            raise
        except OrchError:
            raise error from None
        raise Unavailable(error.what, *missing_manager_reason(info)) from error
