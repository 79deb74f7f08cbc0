"""The entry point of the library: `connect`, and the `Client` that it yields."""

import os
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Final

import grpc.aio

from orch._connection.connection import Connection, Metadata, check_socket
from orch._connection.contexts import Context
from orch._connection.failover import PROBE_TIMEOUT_S, FailoverChannel
from orch._connection.notices import NoticeHandler, log_notice
from orch._connection.principal import Principal, acting_as
from orch._connection.targets import MANAGER_SOCKET, find_target
from orch_model.nodes import missing_manager_reason
from orch_proto.control_pb2_grpc import ControlStub
from orch_rpc.addresses import parse_address
from orch_rpc.callers import LOGIN_KEY, WEB_UI_KEY
from orch_rpc.channels import STALE_METADATA, tls_channel, unix_channel
from orch_rpc.errors import OrchError, PermissionDenied, Unavailable
lazy from orch._backups import Backups
lazy from orch._cluster import ClusterHandle
lazy from orch._connection.ssh import ssh_channel
lazy from orch._containers.handle import Containers
lazy from orch._daemon import connect_daemon
lazy from orch._images.handle import Images
lazy from orch._jobs import Jobs
lazy from orch._networks import Networks
lazy from orch._nodes import Nodes
lazy from orch._notifications import Notifications
lazy from orch._operations import Operations
lazy from orch._registries import Registries
lazy from orch._routes import Routes
lazy from orch._secrets_configs import Configs, Secrets
lazy from orch._services import Services
lazy from orch._stacks import Stacks
lazy from orch._tasks.handle import Tasks
lazy from orch._teams import Teams
lazy from orch._volumes import Volumes
lazy from orch._web_ui import WebUi

if sys.platform != "win32":
    import pwd

if TYPE_CHECKING:
    from orch_proto.control_pb2_grpc import ControlAsyncStub

_MANAGER_ADVICE: Final = (
    "check that orchd is running and this node is a manager; create a cluster with `orch cluster init [HOST...]`, try "
    "one with `orch playground up`, or select one with --host or ORCH_HOST"
)


class Client:
    """A connection to a cluster, with the permissions of one user. Use `connect` to get a client.

    The operations are grouped into one attribute, called a handle, for each kind of object: `stacks`, `services`,
    `jobs`, `tasks`, `containers`, `nodes`, `networks`, `routes`, `volumes`, `backups`, `operations`, `images`,
    `registries`, `secrets`, `configs`, `notifications`, `teams`, `cluster` and `web_ui`. Several asyncio tasks may
    share a client.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    # Each handle is created on first use, so that a program imports only the handles that it needs.

    @cached_property
    def stacks(self) -> Stacks:
        """The handle for stacks."""
        return Stacks(self._connection)

    @cached_property
    def services(self) -> Services:
        """The handle for services."""
        return Services(self._connection)

    @cached_property
    def jobs(self) -> Jobs:
        """The handle for jobs."""
        return Jobs(self._connection)

    @cached_property
    def tasks(self) -> Tasks:
        """The handle for tasks."""
        return Tasks(self._connection)

    @cached_property
    def containers(self) -> Containers:
        """The handle for standalone containers."""
        return Containers(self._connection)

    @cached_property
    def nodes(self) -> Nodes:
        """The handle for nodes."""
        return Nodes(self._connection)

    @cached_property
    def networks(self) -> Networks:
        """The handle for networks."""
        return Networks(self._connection)

    @cached_property
    def routes(self) -> Routes:
        """The handle for routes."""
        return Routes(self._connection)

    @cached_property
    def volumes(self) -> Volumes:
        """The handle for volumes."""
        return Volumes(self._connection)

    @cached_property
    def backups(self) -> Backups:
        """The handle for backups."""
        return Backups(self._connection)

    @cached_property
    def operations(self) -> Operations:
        """The handle for long-running operations."""
        return Operations(self._connection)

    @cached_property
    def images(self) -> Images:
        """The handle for images and builds."""
        return Images(self._connection)

    @cached_property
    def registries(self) -> Registries:
        """The handle for registry logins."""
        return Registries(self._connection)

    @cached_property
    def teams(self) -> Teams:
        """The handle for teams."""
        return Teams(self._connection)

    @cached_property
    def secrets(self) -> Secrets:
        """The handle for secrets."""
        return Secrets(self._connection)

    @cached_property
    def configs(self) -> Configs:
        """The handle for configs."""
        return Configs(self._connection)

    @cached_property
    def notifications(self) -> Notifications:
        """The handle for notifications."""
        return Notifications(self._connection)

    @cached_property
    def cluster(self) -> ClusterHandle:
        """The handle for the cluster as a whole."""
        return ClusterHandle(self._connection)

    @cached_property
    def web_ui(self) -> WebUi:
        """The handle for the web UI."""
        return WebUi(self._connection)

    def for_web_ui(self, user: Principal | None = None) -> Client:
        """Returns a client whose calls the audit log attributes to the web UI. It shares this client's connection.

        Args:
            user: the user to impersonate, or None to act as the current user. Impersonation works only over a manager's
                Unix socket.
        """
        return Client(self._connection.with_metadata(((WEB_UI_KEY, "1"), *acting_as(user))))

    def with_notices(self, on_notice: NoticeHandler) -> Client:
        """Returns a client that shares this client's connection, but passes its notices to `on_notice`."""
        connection = self._connection.with_metadata(())
        connection.on_notice = on_notice
        return Client(connection)


@asynccontextmanager
async def connect(
    host: str | Context | list[Path] = "", *, stale: bool = False, on_notice: NoticeHandler = log_notice
) -> AsyncIterator[Client]:
    """Connects to a cluster, and yields a `Client` for the duration of an ``async with`` block.

    If a context lists several managers, the client chooses a manager that has a quorum, and fails over to another if
    that manager fails. Interrupted reads are retried on the new manager, but an interrupted write raises
    `OutcomeUnknown`. Calls that are still running when the block ends raise `Cancelled`.

    Args:
        host: ``unix:///PATH`` of a manager's socket, ``ssh://[USER@]HOST[:PORT]``, ``tcp://HOST:PORT``, the name of a
            saved context, a `Context`, or a list of the socket paths of several managers on this machine. As for the
            ``orch`` command, the default is the first of ``$ORCH_HOST``, ``$ORCH_CONTEXT``, the current context and
            this machine's manager. The certificate for a TCP address is taken from a saved context.
        stale: accept reads from a manager without a quorum. The results may be out of date.
        on_notice: called with a `Notice` for each problem that does not end a call, such as a reconnection. The default
            logs notices as warnings to the logger ``orch.client``.

    Raises:
        InvalidArgument: `host` is not a valid address, or its context is damaged.
        NotFound: there is no such context.
        Unavailable: no manager listens on the socket, or ssh fails. For an unreachable TCP address, the first call
            raises this error instead.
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
    """Returns the address of the manager that `connect` would use now, for tools that accept only one address.

    If the context has a single endpoint, that endpoint is returned without being probed. If it has several and none of
    them responds, the result is None.

    Raises:
        InvalidArgument: the context is damaged.
        Unauthenticated: the context's certificate has expired.
    """
    async with _open_channels(context, log_notice) as (channels, _):
        failover = FailoverChannel(channels, stale=False)
        return failover.current if await failover.select() else None


def own_login() -> str:
    """Returns the login name of this process's effective user, or the numeric UID if the user has no name.

    The Docker API names its local callers in the same way.
    """
    try:
        return pwd.getpwuid(os.geteuid()).pw_name
    except KeyError:
        return str(os.geteuid())


@asynccontextmanager
async def connect_control(host: str | Context = "") -> AsyncIterator[ControlAsyncStub]:
    """Yields the raw gRPC stub of the control API, for scripts that construct their own requests.

    `host` has the same meaning as in `connect`. The stub always calls the first manager, does not fail over, and raises
    gRPC's errors instead of `OrchError`.
    """
    async with _open_channels(find_target(host), log_notice) as (channels, _):
        yield ControlStub(next(iter(channels.values())))


@asynccontextmanager
async def _open_channels(
    target: str | Context | list[Path], on_notice: NoticeHandler
) -> AsyncIterator[tuple[dict[str, grpc.aio.Channel], str]]:
    """Opens a gRPC channel to each manager of `target`, and closes the channels on exit.

    Yields:
        The channels by socket path or address, and the user's login name on the node. The name is empty if a
            certificate identifies the user, or if `target` is a list of sockets.
    """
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
    """Checks that a manager is listening on a Unix socket, and raises `Unavailable` if not.

    If the node's daemon is running, the error includes the daemon's explanation of why there is no manager.
    """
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
