"""The client for a node's daemon, `orchd`, which creates, joins, leaves and restores clusters."""

import asyncio
import os
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from contextlib import AbstractContextManager, asynccontextmanager
from typing import BinaryIO, Final

from orch._connection.connection import CALL_TIMEOUT_S, Connection, check_socket, closing_call
from orch._connection.contexts import Context
from orch._connection.notices import Notice, NoticeHandler, log_notice
from orch._connection.ssh import ssh_channel
from orch._connection.targets import daemon_socket, find_target
from orch._datastore import ExternalDatastore, FilePath, absolute_path
from orch_proto import daemon_pb2 as daemon
from orch_proto import defaults
from orch_proto.backups_pb2 import BackupTarget
from orch_proto.control_pb2 import ObjectEvent, ObjectEventsRequest
from orch_proto.objects_pb2 import NetworkProblem
from orch_proto.specs_pb2 import NODE_AVAILABILITY_ACTIVE, ClusterSpec, NodeAvailability
from orch_rpc.channels import unix_channel
from orch_rpc.errors import rpc_errors
from orch_support.waiting import waiting_for

_POLL_S: Final = 0.05
#: Longer than the daemon waits for a demotion and for the node's tasks to stop.
_LEAVE_TIMEOUT_S: Final = 180.0
_CHUNK_BYTES: Final = 1024 * 1024


class Daemon:
    """A connection to the daemon ``orchd`` of one node, which answers whether or not the node is in a cluster.

    Use `connect_daemon` to get an instance.

    `init`, `join`, `unlock`, `recover`, `restore` and `restore_from` wait for the node's manager to start for as long
    as the manager's process is alive, and send notices meanwhile. They raise `FailedPrecondition` if the manager exits,
    and `Unavailable` if it keeps reporting a problem. To limit the wait, use `asyncio.timeout`; the manager continues
    to start after the timeout.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def info(self, *, with_host: bool = False, timeout_s: float = CALL_TIMEOUT_S) -> daemon.NodeInfoResponse:
        """Returns the node's ID, role and membership state.

        Args:
            with_host: also describe the machine, which requires the daemon to read from disk.
            timeout_s: how long to wait for the answer, in seconds.
        """
        request = daemon.NodeInfoRequest(with_host=with_host)
        with rpc_errors("query this node's daemon"):
            return await self._connection.daemon.NodeInfo(request, timeout=timeout_s)

    async def init(
        self,
        spec: ClusterSpec | None = None,
        *,
        advertise_address: str = "",
        listen_address: str = "",
        data_path_address: str = "",
        availability: NodeAvailability.ValueType = NODE_AVAILABILITY_ACTIVE,
        datastore: ExternalDatastore | None = None,
    ) -> daemon.InitClusterResponse:
        """Creates a cluster with this node as its first manager. The daemon chooses any address that is left empty.

        Args:
            spec: the cluster settings that differ from the defaults.
            advertise_address: the ``HOST[:PORT]`` at which other nodes reach this node.
            listen_address: the ``HOST[:PORT]`` on which the manager listens.
            data_path_address: the address or interface for traffic between tasks.
            availability: whether the node accepts tasks.
            datastore: an etcd cluster in which to store the state. The default is the managers' embedded datastore.

        Raises:
            FailedPrecondition: the node is in a cluster already, or etcd cannot be used.
        """
        request = daemon.InitClusterRequest(
            spec=spec,
            advertise_address=advertise_address,
            listen_address=listen_address,
            data_path_address=data_path_address,
            availability=availability,
            datastore=datastore.to_spec() if datastore else None,
            overwrite_datastore=datastore is not None and datastore.overwrite,
        )
        with rpc_errors("create a cluster"), self._waiting_for("the manager to start"):
            return await self._connection.daemon.InitCluster(request, timeout=None)

    async def join(
        self,
        manager: str,
        token: str,
        *,
        advertise_address: str = "",
        listen_address: str = "",
        data_path_address: str = "",
        availability: NodeAvailability.ValueType = NODE_AVAILABILITY_ACTIVE,
        datastore_cert_file: FilePath = "",
        datastore_key_file: FilePath = "",
    ) -> daemon.JoinClusterResponse:
        """Joins this node to a cluster through the manager at ``HOST[:PORT]``.

        The token comes from `ClusterHandle.join_tokens`, and determines the node's role. The addresses and
        `availability` have the same meaning as in `init`.

        If the cluster's state is in etcd, a new manager needs its own client certificate and key for etcd. They are
        read from `datastore_cert_file` and `datastore_key_file`, or by default from the same paths as on `manager`.

        Raises:
            FailedPrecondition: the node is in another cluster, or has joined but cannot use etcd yet.
            Unauthenticated: the cluster rejects the token.
            Unavailable: the manager does not answer.
        """
        request = daemon.JoinClusterRequest(
            remote_address=manager,
            token=token,
            advertise_address=advertise_address,
            listen_address=listen_address,
            data_path_address=data_path_address,
            availability=availability,
            datastore_cert_file=absolute_path(datastore_cert_file),
            datastore_key_file=absolute_path(datastore_key_file),
        )
        with rpc_errors("join the cluster"), self._waiting_for("the node to join"):
            return await self._connection.daemon.JoinCluster(request, timeout=None)

    async def wait_for_network_check(self) -> list[NetworkProblem]:
        """Waits until the leader has checked the network of this node, which has just joined, and returns the problems.

        The wait takes about a second on a working network, and at most 45 seconds. The result is also empty if there
        is no check in that time, or if the leader is too old to run one.
        """
        deadline_s = time.monotonic() + defaults.NETWORK_CHECK_JOIN_WAIT_MS / 1000
        with self._waiting_for("the check of the network between the nodes"):
            while True:
                info = await self.info()
                if not info.awaits_network_check or time.monotonic() > deadline_s:
                    return list(info.network_problems)
                await asyncio.sleep(_POLL_S)

    async def set_address(
        self, *, advertise_address: str = "", listen_address: str = "", data_path_address: str = ""
    ) -> daemon.SetAddressResponse:
        """Changes this node's addresses, and waits until it has reconnected. Its tasks keep running.

        The addresses have the same meaning as in `init`. An empty address stays as it is, except that the data-path
        address follows a new advertise address.

        Raises:
            InvalidArgument: the host does not have the data-path address.
        """
        request = daemon.SetAddressRequest(
            advertise_address=advertise_address, listen_address=listen_address, data_path_address=data_path_address
        )
        with rpc_errors("change the node's address"), self._waiting_for("the node to reconnect"):
            return await self._connection.daemon.SetAddress(request, timeout=None)

    async def leave(self, *, force: bool = False) -> tuple[str, ...]:
        """Makes this node leave its cluster, which stops the node's containers and deletes its service logs.

        Returns:
            The daemon's notes for the user.

        Raises:
            FailedPrecondition: the cluster needs this manager, and `force` is not set.
        """
        request = daemon.LeaveClusterRequest(force=force)
        with rpc_errors("leave the cluster"):
            return tuple((await self._connection.daemon.LeaveCluster(request, timeout=_LEAVE_TIMEOUT_S)).notes)

    async def firewall(self, *, open_keys: Iterable[str] = (), remove: bool = False) -> daemon.HostFirewallResponse:
        """Returns what the host's firewall must let in, with the commands that open it. By default, it changes nothing.

        Args:
            open_keys: the openings to open first, by the `key` that an earlier call has returned.
            remove: instead, close all ports that orch has opened.

        Raises:
            FailedPrecondition: a program of the firewall has failed. The error lists the commands to run by hand.
        """
        request = daemon.HostFirewallRequest(open=open_keys, remove=remove)
        with rpc_errors("configure the firewall"), self._waiting_for("the firewall"):
            return await self._connection.daemon.HostFirewall(request, timeout=None)

    async def unlock(self, key: str) -> None:
        """Starts a locked manager with the key from `ClusterHandle.unlock_key`."""
        request = daemon.UnlockClusterRequest(unlock_key=key)
        with rpc_errors("unlock the cluster"), self._waiting_for("the manager to start"):
            await self._connection.daemon.UnlockCluster(request, timeout=None)

    async def recover(self) -> daemon.RecoverClusterResponse:
        """Recovers from a permanent loss of quorum by making this node the cluster's only manager.

        If the other managers still have a quorum, this causes split brain. The call is refused if the cluster uses
        etcd.
        """
        request = daemon.RecoverClusterRequest()
        with rpc_errors("recover the cluster"), self._waiting_for("the manager to start"):
            return await self._connection.daemon.RecoverCluster(request, timeout=None)

    async def check_restore(self) -> None:
        """Checks that `restore` and `restore_from` may run on this node.

        They may on a node without a cluster, and on a worker whose managers do not answer. Make sure that those
        managers are switched off, or there will be two clusters. The worker keeps its tasks and its volumes.

        Raises:
            FailedPrecondition: the node is a manager, or one of its managers answers.
        """
        with rpc_errors("restore the cluster"):
            await self._connection.daemon.CheckRestore(daemon.CheckRestoreRequest())

    async def restore(
        self,
        file: BinaryIO,
        *,
        advertise_address: str = "",
        listen_address: str = "",
        data_path_address: str = "",
        datastore: ExternalDatastore | None = None,
    ) -> daemon.RestoreClusterResponse:
        """Recreates a cluster from a file that `ClusterHandle.backup` wrote, with this node as its manager.

        The options have the same meaning as in `init`. A backup can be restored to etcd or to the embedded datastore,
        regardless of which datastore it came from.

        Raises:
            InvalidArgument: the file is not a complete backup.
            FailedPrecondition: `check_restore` fails, or etcd cannot be used.
        """

        async def requests() -> AsyncIterator[daemon.RestoreClusterRequest]:
            yield _restore_options(advertise_address, listen_address, data_path_address, datastore)
            while data := await asyncio.to_thread(file.read, _CHUNK_BYTES):
                yield daemon.RestoreClusterRequest(data=data)

        with rpc_errors("restore the cluster"), self._waiting_for("the restore"):
            return await self._connection.daemon.RestoreCluster(requests(), timeout=None)

    async def restore_from(
        self,
        target: BackupTarget,
        recovery_key: str,
        *,
        at: int = 0,
        keep_nodes: bool = False,
        advertise_address: str = "",
        listen_address: str = "",
        data_path_address: str = "",
        datastore: ExternalDatastore | None = None,
    ) -> AsyncGenerator[daemon.RestoreProgress]:
        """Recreates a cluster from the state and images at a backup target, with this node as its manager.

        It restores the newest backup of the state, or the last backup up to the time `at`, in Unix milliseconds. The
        addresses and `datastore` have the same meaning as in `init`.

        Unless `keep_nodes` is set, the old nodes are removed from the cluster, and their volumes count as lost until
        `Volumes.restore` restores them. A surviving worker removes only the old managers. If this node is already a
        manager of that cluster, the call only loads the missing images.

        Yields:
            Progress reports. The last report is the result.

        Raises:
            FailedPrecondition: the target cannot be read, the key is wrong, or the node is in another cluster.
        """
        request = daemon.RestoreFromTargetRequest(
            options=_restore_options(advertise_address, listen_address, data_path_address, datastore),
            target=target,
            recovery_key=recovery_key,
            keep_nodes=keep_nodes,
            at_unix_ms=at,
        )
        with rpc_errors("restore the cluster"):
            async with closing_call(self._connection.daemon.RestoreFromTarget(request)) as reports:
                while True:
                    with self._waiting_for("the restore"):
                        report = await anext(reports, None)
                    if report is None:
                        return
                    yield report

    async def container_events(self, *, since_unix_ns: int = 0, follow: bool = False) -> AsyncGenerator[ObjectEvent]:
        """Yields the stored events of this node's containers, and with `follow` continues with new events."""
        request = ObjectEventsRequest(since_unix_ns=since_unix_ns, follow=follow)
        with rpc_errors("read the node's events"):
            async with closing_call(self._connection.daemon.ContainerEvents(request)) as events:
                async for event in events:
                    yield event

    def _waiting_for(self, subject: str) -> AbstractContextManager[None]:
        return waiting_for(subject, lambda text: self._connection.on_notice(Notice(text)))


def _restore_options(
    advertise_address: str, listen_address: str, data_path_address: str, datastore: ExternalDatastore | None
) -> daemon.RestoreClusterRequest:
    return daemon.RestoreClusterRequest(
        advertise_address=advertise_address,
        listen_address=listen_address,
        data_path_address=data_path_address,
        datastore=datastore.to_spec() if datastore else None,
        overwrite_datastore=datastore is not None and datastore.overwrite,
    )


@asynccontextmanager
async def connect_daemon(
    host: str = "", *, wait_s: float = 0.0, on_notice: NoticeHandler = log_notice
) -> AsyncIterator[Daemon]:
    """Connects to the daemon on this machine or at an ssh address, for example to create or join a cluster.

    Args:
        host: the node, in the same forms as in `connect`. The daemon's socket is next to the manager's.
        wait_s: how many seconds to wait for the socket of a daemon that is still starting.
        on_notice: called for each problem that does not end a call, as in `connect`.

    Raises:
        InvalidArgument: `host` is a remote manager that is not reached through ssh.
        Unavailable: the daemon is not running.
        PermissionDenied: the user may not open the daemon's socket.
    """
    target = find_target(host)
    if isinstance(target, Context) and target.ssh_url:
        async with ssh_channel(target.ssh_url, on_notice, daemon=True) as (channel, _):
            yield Daemon(Connection(channel, on_notice=on_notice))
        return
    deadline_s = time.monotonic() + wait_s
    path = daemon_socket(host)
    while not os.access(path, os.F_OK) and time.monotonic() < deadline_s:
        await asyncio.sleep(_POLL_S)
        path = daemon_socket(host)  # The default path changes once a rootless daemon has started.
    if sys.platform != "linux" or os.geteuid() == 0:
        advice = "start it: systemctl start orchd, or `orch playground up`"
    else:
        advice = "start a rootless daemon with `orchd &`, or the system daemon with: sudo systemctl start orchd"
    check_socket(path, "the node's daemon", advice)
    async with unix_channel(path) as channel:
        yield Daemon(Connection(channel, on_notice=on_notice))
