"""``orchd``, the node daemon. It manages the node's identity, the agent, the manager process and the local API.

SIGTERM stops the daemon and the manager. Containers, the keeper, the supervisor and the network process keep running,
and the next daemon adopts them. If the host is shutting down, or on SIGPWR, the daemon first stops all tasks.
"""

import asyncio
import contextlib
import gc
import os
import resource
import shlex
import signal
import sys
from collections.abc import Sequence
from dataclasses import replace
from itertools import compress
from pathlib import Path

from msgspec import structs

from orch_agent.daemon import certificate_renewal
from orch_agent.daemon.address_change import AddressTracker, completed_request, readdressed
from orch_agent.daemon.addresses import AddressRequest, NodeAddresses, node_addresses, require_own_address
from orch_agent.daemon.api import DaemonService
from orch_agent.daemon.bootstrap import create_trust, initial_objects
from orch_agent.daemon.cluster_node import ClusterNode
from orch_agent.daemon.directories import acquire_lock, convert_old_files, ensure_tmpfs
from orch_agent.daemon.join_check import CANNOT_JOIN, JoinCheck
from orch_agent.daemon.leave import step_down
from orch_agent.daemon.manager_files import manager_account
from orch_agent.daemon.manager_process import ManagerStartup
from orch_agent.daemon.manager_state import StateBackup, create_state, restore_state, uses_etcd
from orch_agent.daemon.options import DaemonOptions, read_options
from orch_agent.daemon.shutdown import is_host_shutting_down
from orch_agent.daemon.target_restore import CANNOT_RESTORE
from orch_agent.gateway.activation import GatewayActivator, gateway_command
from orch_agent.gateway.node_sockets import open_node_sockets, remove_node_sockets
from orch_agent.host import systemd_notify
from orch_agent.host.accounts import find_account, usable_account
from orch_agent.host.membership import NodeMembership, NodeStateFile
from orch_agent.host.routes import watch_host
from orch_agent.local_control.scope import DaemonPolicy
from orch_agent.local_control.service import LocalControlService
from orch_agent.network.data_path import check_data_path_port, resolve_data_path_address
from orch_agent.rootless import RootlessError, outside
from orch_agent.volumes.store import VolumeStore
from orch_kernel.mounts import unmount
from orch_model.access.certificate_roles import CertificateRole
from orch_model.host_check import check_system, read_host_files
from orch_model.ids import new_id
from orch_model.system_accounts import GATEWAY_USER, SOCKET_GROUP
from orch_network.errors import NetworkError
from orch_network.kernel import libnftables
from orch_proto import daemon_pb2 as daemon
from orch_proto import daemon_pb2_grpc, defaults
from orch_proto import specs_pb2 as specs
from orch_rpc import servers
from orch_rpc.abandoned_operations import free_abandoned_operations
from orch_rpc.addresses import Address, parse_address
from orch_rpc.authorization import Authorization
from orch_rpc.errors import FailedPrecondition, InvalidArgument, Unavailable
from orch_rpc.identity import IdentityStore
from orch_rpc.tls import is_answering
from orch_rpc.wakeups import merge_wakeups
from orch_support import loggers
from orch_support.cancellation import TaskGroup
from orch_support.memory import collect_old, share_heap
from orch_support.state_files import remove_file, write_file
from orch_support.waiting import run_unless, wait_for_event

log = loggers.get("orchd")
# The garbage collector's threshold, in allocations. It is high because messages are numerous and short-lived, and
# rarely form cycles.
GARBAGE_THRESHOLD = 20_000
#: How long orchd waits for its manager before it tells systemd that it is ready anyway.
_READY_WAIT_S = 20.0
_REPEAT = "To try again, repeat the command"


class Orchd:
    """The node daemon, which serves the local API and makes this node create, join, restore or leave a cluster.

    While the node is in a cluster, a `ClusterNode` runs its agent and any manager process.
    """

    def __init__(self, options: DaemonOptions) -> None:
        self.hostname = options.hostname
        self._options = options
        self._state = NodeStateFile(options.state_dir)
        self._address_tracker = AddressTracker(options.state_dir)
        self._identities = IdentityStore(options.state_dir, options.manager_account.group_id)
        tls_names = ("localhost", options.hostname, *options.docker_tls_names)
        command = gateway_command(options.run_dir, tls_names, options.log_level)
        self._gateway = GatewayActivator(
            [*command, *options.web_ui.gateway_arguments(options.run_dir)], options.gateway_account, options.run_dir
        )
        self._bootstrap = options.state_dir / "bootstrap.pb"
        self._member: ClusterNode | None = None
        #: Why the stored membership or certificate is unusable. If set, the daemon only serves its local API.
        self.damage: FailedPrecondition | None = None
        self._group: TaskGroup
        self._stopping = asyncio.Event()
        self.remove_everything = False
        self._is_powering_down = False
        #: Serialises changes of membership. It is never held during a wait for the manager, which has no timeout and
        #: must not block `leave_cluster`.
        self._membership_change = asyncio.Lock()

    @property
    def state_dir(self) -> Path:
        """The directory for persistent state."""
        return self._options.state_dir

    @property
    def member(self) -> ClusterNode | None:
        """The running cluster node, or None if this node is not in a cluster."""
        return self._member

    async def run(self) -> None:
        """Runs the daemon until a signal or an API call stops it.

        It serves the local API and, if the node has a saved membership, starts the agent and any manager process.
        """
        merge_wakeups()
        free_abandoned_operations()
        loop = asyncio.get_running_loop()
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, self._stopping.set)
        loop.add_signal_handler(signal.SIGPWR, self._power_down)
        systemd_notify.feed_watchdog()
        policy = DaemonPolicy(lambda: self._member.agent.local_view.teams() if self._member else {})
        server = servers.new_server(interceptors=[Authorization(policy)])
        LocalControlService(lambda: self._member.agent.local_view if self._member else None).add_to(server)
        daemon_pb2_grpc.add_DaemonServicer_to_server(DaemonService(self, self._options), server)
        await servers.start_on_unix_socket(server, self._options.run_dir / "orchd.sock", group=SOCKET_GROUP)
        open_node_sockets(self._gateway, self._options.run_dir, SOCKET_GROUP, self._options.docker_tls)
        log.info("orchd.started", hostname=self.hostname, state_dir=self._options.state_dir)
        collecting = asyncio.create_task(collect_old(), name="garbage")
        try:
            async with self._gateway.running(), TaskGroup() as self._group:
                membership = self._load_membership()
                if membership is not None:
                    # Resume the bootstrap if the previous daemon died while creating the cluster.
                    member = await self._start_member(
                        membership, ManagerStartup(bootstrap=self._bootstrap if self._bootstrap.exists() else None)
                    )
                    # Do not wait for a quorum, because the other managers may be started after this one.
                    await run_unless(member.wait_while_manager_starts(), wait_for_event(self._stopping, _READY_WAIT_S))
                systemd_notify.notify("READY=1")
                await self._follow_address_until_stopped()
                if self._member is not None:
                    await self._stop(self._member)
        finally:
            collecting.cancel()
            remove_node_sockets(self._options.run_dir)
            await servers.stop(server, grace_s=1.0)
            log.info("orchd.stopped")

    # ---- creating, joining and leaving a cluster -----------------------------------------------------

    async def init_cluster(self, request: daemon.InitClusterRequest) -> daemon.InitClusterResponse:
        """Creates a cluster with this node as its only manager.

        Raises:
            FailedPrecondition: the node is already in a cluster, its host is unfit, etcd cannot be used, or the
                manager exited.
            InvalidArgument: an address is not usable.
            Unavailable: the agent cannot connect to the manager.
        """
        async with self._membership_change:
            self._require_no_cluster("cannot create a cluster")
            notes = self._check_host("cannot create a cluster")
            addresses = await self._addresses("cannot create a cluster", request)
            if not self._options.is_rootless:
                check_data_path_port(request.spec.network.data_path_port)
            membership = addresses.membership(new_id(), new_id())
            trust = await asyncio.to_thread(create_trust, membership.cluster_id, membership.node_id)
            changes = initial_objects(membership, self.hostname, request, trust)
            self._archive_manager_state()
            if request.HasField("datastore"):
                membership = await create_state(request, self._options.manager_files, membership)
            write_file(self._bootstrap, changes.SerializeToString())  # Contains the root CA's private key.
            self._identities.save(trust.identity)
            self._state.save(membership)
            member = await self._start_member(membership, ManagerStartup(bootstrap=self._bootstrap))
        await member.wait_connected("the cluster was created, but its manager is not ready")
        return daemon.InitClusterResponse(
            node_id=membership.node_id,
            cluster_id=membership.cluster_id,
            worker_join_command=self._join_command(trust.worker_token, membership),
            notes=filter(None, (*notes, addresses.explanation)),
        )

    async def join_cluster(self, request: daemon.JoinClusterRequest) -> daemon.JoinClusterResponse:
        """Joins a cluster in the role that the token grants.

        A node that rejoins its own cluster (see `ClusterNode.identity_for_rejoining`) keeps its ID, tasks and volumes.

        Raises:
            FailedPrecondition: the node is in another cluster, or its manager exited or cannot use etcd.
            InvalidArgument: an address or the token is not valid.
            Unauthenticated, PermissionDenied: the cluster rejects the token.
            Unavailable: no manager responded.
        """
        async with self._membership_change:
            if self._options.is_rootless:
                raise FailedPrecondition(
                    CANNOT_JOIN,
                    "this orchd runs without root, so other nodes cannot reach its network",
                    "run orchd as root to join, or create a single-node cluster with orch cluster init",
                )
            remote = parse_address(request.remote_address, "the address of the cluster's manager")
            previous = self._member
            proof = await previous.identity_for_rejoining(remote, request.token) if previous is not None else None
            _check_client_certificate(request)
            notes = []
            if proof is None:
                # Refuse an unfit host or a bad address before the cluster has a record of this node.
                self._require_no_cluster(CANNOT_JOIN)
                notes = self._check_host(CANNOT_JOIN)
                addresses = await self._joining_addresses(request, remote)
            joined = await certificate_renewal.join(
                remote,
                request.token,
                hostname=self.hostname,
                previous=proof,
                availability=request.availability,
            )
            identity = joined.identity
            has_new_id = previous is None or identity.name != previous.membership.node_id
            if previous is not None:
                # A node that joined after the backup was taken is unknown to the restored cluster, so it gets a new ID.
                membership = structs.replace(
                    previous.membership, node_id=identity.name, cluster_id=identity.cluster_id, managers=joined.managers
                )
                await previous.stop()
                if identity.role is CertificateRole.WORKER or has_new_id:
                    self._archive_manager_state()
            else:
                self._archive_manager_state()
                initial = addresses.membership(identity.name, identity.cluster_id)
                membership = structs.replace(initial, managers=joined.managers)
            if has_new_id:
                # The cluster has no record of this host's volumes, and may have replaced them while it was away.
                await asyncio.to_thread(
                    lambda: VolumeStore(self._options.state_dir / "volumes", self._options.pool).keep_all()
                )
            if cert_file := request.datastore_cert_file:
                membership = structs.replace(
                    membership, datastore_cert_file=cert_file, datastore_key_file=request.datastore_key_file
                )
            self._identities.save(identity)
            self._state.save(membership)
            member = await self._start_member(membership, ManagerStartup())
        await member.wait_connected("the node has joined, but is not ready")
        if problem := member.manager_problem:
            reason, advice = problem
            what = "the node has joined, but its manager cannot use etcd yet"
            raise FailedPrecondition(what, reason, f"{advice}. The manager then continues automatically")
        role = specs.NODE_ROLE_MANAGER if member.is_manager else specs.NODE_ROLE_WORKER
        return daemon.JoinClusterResponse(node_id=identity.name, role=role, notes=notes)

    async def set_address(self, request: daemon.SetAddressRequest) -> NodeMembership:
        """Gives this node other addresses, and restarts its agent and manager with them. Its tasks keep running.

        Raises:
            FailedPrecondition: the node is not in a cluster, or its manager exited.
            InvalidArgument: an address is not usable.
            Unavailable: the agent cannot connect to a manager.
        """
        what = "cannot change the node's address"
        async with self._membership_change:
            member = self._require_member(what)
            old = member.membership
            addresses = await self._addresses(what, completed_request(request, old))
            membership = readdressed(old, str(addresses.advertise), str(addresses.listen), addresses.data_path)
            member.save(membership)
            await member.stop()
            self._address_tracker.forget()
            member = await self._start_member(member.membership, ManagerStartup())
        await member.wait_connected("the address was changed, but the node is not ready", _REPEAT)
        return membership

    async def leave_cluster(self, *, force: bool) -> list[str]:
        """Leaves the cluster: demotes this node if it is a manager, stops its tasks and deletes its membership.

        Returns:
            Notes for the user about what was kept and what remains to be done.

        Raises:
            FailedPrecondition: the node is not in a cluster, or is a manager that the cluster depends on.
        """
        if self.damage is None:
            self._require_member("cannot leave")  # Do not queue behind a restore that is still preparing the state.
        async with self._membership_change:
            if self.damage is not None and force:
                notes = self._state.archive_manager_state()
                self._forget_cluster()
                return [*notes, "the cluster still lists this node: remove it on a manager with orch node rm --force"]
            member = self._require_member("cannot leave")
            notes = []
            is_last = False
            is_locked = member.manager is not None and member.manager.locked
            if is_locked and not force:
                advice = "run orch cluster unlock first, or use --force to leave without notifying the other managers"
                raise FailedPrecondition("cannot leave", "this node's manager is locked", advice)
            if member.is_manager:
                try:
                    note, is_last = await step_down(
                        self._options.manager_socket,
                        member.membership,
                        force=force,
                        uses_etcd=uses_etcd(self.state_dir),
                    )
                    notes.append(note)
                except Unavailable:
                    # The manager may be unavailable because the node has just been demoted.
                    if member.manager_problem or not await member.wait_for_demotion():
                        raise
            notes += await member.tear_down(is_last_manager=is_last)
            self._member = None
            self._forget_cluster()
            return notes

    async def unlock_cluster(self, key: str) -> None:
        """Restarts this node's locked manager with the key that decrypts its state, and waits until it is listening.

        Raises:
            FailedPrecondition: the manager is not locked.
            InvalidArgument: the key is wrong.
        """
        member = self._require_member("cannot unlock")
        await member.wait_while_manager_starts()  # A manager that has just started does not know yet that it is locked.
        manager = member.manager
        if manager is None or not manager.locked:
            raise FailedPrecondition(
                "cannot unlock", "this node's manager is not locked", "check its state with orch node info"
            )
        manager.unlock(key)
        try:
            await member.wait_for_manager("cannot unlock", _REPEAT)
        except FailedPrecondition as error:
            if manager.locked:
                reason = "the key does not unlock this manager's state"
                advice = "on a manager that is unlocked, `orch --stale cluster unlock-key` prints the key"
                raise InvalidArgument("cannot unlock", reason, advice) from error
            raise

    async def recover_cluster(self) -> daemon.RecoverClusterResponse:
        """Makes this node the only manager after a permanent loss of quorum.

        Raises:
            FailedPrecondition: this node is not a manager, or the state is in etcd.
        """
        async with self._membership_change:
            member = self._require_member("cannot recover the cluster")
            if member.manager is None:
                raise FailedPrecondition(
                    "cannot recover the cluster", "this node is not a manager", "run the command on a surviving manager"
                )
            if uses_etcd(self.state_dir):
                raise FailedPrecondition(
                    "cannot recover the cluster",
                    "its state is in etcd, so the managers need no quorum and any one of them can lead",
                    "remove lost managers with orch node rm --force. If etcd has lost its quorum, restore etcd, or run "
                    "orch cluster leave --force and then orch cluster restore BACKUP",
                )
            membership = member.membership
            member.managers_changed((membership.advertise_address,))
            member.manager.force_new_cluster()
        await member.wait_for_manager("recovery has not completed yet", _REPEAT)
        return daemon.RecoverClusterResponse(node_id=membership.node_id, cluster_id=membership.cluster_id)

    async def restore_cluster(
        self, request: daemon.RestoreClusterRequest, backup: StateBackup
    ) -> daemon.RestoreClusterResponse:
        """Restores a cluster from a backup, with this node as its only manager.

        The node is either in no cluster, or a worker whose managers are gone. A worker's tasks keep running.
        An unfit host is only reported, because it may be the only one that is left after a disaster.

        Args:
            request: the addresses and the datastore, as for a new cluster.
            backup: what to restore.

        Raises:
            FailedPrecondition: the node is a manager, or one of its managers answers.
            InvalidArgument: the file is not a valid backup.
        """
        async with self._membership_change:
            await self.check_restore()
            worker = self._member
            previous = worker.membership if worker is not None else None
            findings = check_system(read_host_files(), is_rootless=self._options.is_rootless)
            wanted = completed_request(request, previous) if previous is not None else request
            addresses = await self._addresses(CANNOT_RESTORE, wanted)
            volumes = await worker.agent.current_volumes() if worker is not None else ()
            self._archive_manager_state()
            membership = await restore_state(
                request, backup, self._options, addresses, worker=previous, volumes=volumes
            )
            if worker is not None:
                await worker.stop()
            self._state.save(membership)
            member = await self._start_member(membership, ManagerStartup())
        await member.wait_connected("the backup was restored, but the manager is not ready")
        notes = filter(None, (*map(str, findings), addresses.explanation))
        return daemon.RestoreClusterResponse(node_id=membership.node_id, cluster_id=membership.cluster_id, notes=notes)

    async def check_restore(self) -> None:
        """Checks that a cluster may be restored on this node.

        Raises:
            FailedPrecondition: the node is a manager, or is a worker and one of its managers answers.
        """
        member = self._member
        if member is None or member.is_manager:
            self._require_no_cluster(CANNOT_RESTORE)
            return
        addresses = member.membership.managers
        answers = await asyncio.gather(*(is_answering(parse_address(address)) for address in addresses))
        if answering := ", ".join(compress(addresses, answers)):
            why = f"this node is a worker, and its manager at {answering} still answers"
            advice = "switch that host off first; if it has only lost its quorum, run there: orch cluster recover"
            raise FailedPrecondition(CANNOT_RESTORE, why, advice)

    def shut_down(self, *, remove_everything: bool) -> None:
        """Asks the daemon to exit. With `remove_everything`, it first stops all tasks and deletes the runtime state."""
        self.remove_everything = remove_everything
        self._stopping.set()

    def _power_down(self) -> None:
        self._is_powering_down = True
        self._stopping.set()

    async def _stop(self, member: ClusterNode) -> None:
        if self.remove_everything:
            await member.tear_down()
        elif self._is_powering_down or await asyncio.to_thread(is_host_shutting_down):
            await member.shut_down()
        else:
            await member.agent.announce_exit()
            await member.stop()

    def _load_membership(self) -> NodeMembership | None:
        try:
            return self._state.load_verified(self._identities)
        except FailedPrecondition as error:
            self.damage = error
        log.error("orchd.membership_damaged", why=str(self.damage))
        return None

    def _archive_manager_state(self) -> None:
        """Moves aside the manager state of a former or half-created cluster, so that it is not resumed."""
        for note in self._state.archive_manager_state():
            log.info("manager.state_archived", note=note)

    def _forget_cluster(self) -> None:
        self.damage = None
        self._state.forget()  # Do this first, because a membership without a certificate is treated as corrupt.
        self._identities.forget()
        remove_file(self._bootstrap)

    def _join_command(self, token: str, membership: NodeMembership) -> str:
        """Returns the command that another node runs to join the cluster, or an empty string in rootless mode."""
        if self._options.is_rootless:
            return ""
        return f"orch cluster join --token {token} {shlex.quote(membership.advertise_address)}"

    async def _follow_address_until_stopped(self) -> None:
        """Watches the host's IP addresses until the daemon is asked to stop.

        When the node's address changes, the agent and the manager are restarted with the new address. Tasks keep
        running.
        """
        changed = asyncio.Event()
        watching = self._group.create_task(watch_host(changed.set))
        stopping = self._group.create_task(self._stopping.wait())
        stopping.add_done_callback(lambda _: changed.set())
        while not self._stopping.is_set():
            changed.clear()
            member = self._member
            is_busy = self._membership_change.locked()
            if member and not is_busy and self._address_tracker.updated(member.membership) != member.membership:
                async with self._membership_change:
                    await member.stop()
                    await self._start_member(member.membership, ManagerStartup())
            # An address change during a join or a leave was skipped above, and no event will repeat it, so poll in that
            # case.
            await wait_for_event(changed, defaults.ADDRESS_CHECK_INTERVAL_MS / 1000 if is_busy else None)
        watching.cancel()

    async def _start_member(self, membership: NodeMembership, startup: ManagerStartup) -> ClusterNode:
        previous, membership = membership, self._address_tracker.updated(membership)
        if membership != previous:
            log.info("node.address_changed", advertise=membership.host, data_path=membership.data_path_address)
            with contextlib.suppress(OSError):  # If the disk is full, the address is detected again on the next start.
                self._state.save(membership)
        options = replace(
            self._options,
            metrics_address=self._address_tracker.translate(self._options.metrics_address),
            manager_metrics_address=self._address_tracker.translate(self._options.manager_metrics_address),
        )
        self._member = ClusterNode(
            membership,
            identities=self._identities,
            options=options,
            gateway=self._gateway,
            state=self._state,
            group=self._group,
        )
        await self._member.start(startup)
        return self._member

    def _require_member(self, what: str) -> ClusterNode:
        if self.damage is not None:
            raise self.damage
        if self._member is None:
            raise FailedPrecondition(
                what,
                "this node is not in a cluster",
                "create one with orch cluster init, or join one with orch cluster join",
            )
        return self._member

    def _require_no_cluster(self, what: str) -> None:
        if self.damage is not None:
            raise self.damage
        if self._member is not None:
            raise FailedPrecondition(
                what,
                f"this node is already in cluster {self._member.membership.cluster_id}",
                "check it with orch node info, or leave first, which stops its tasks: orch cluster leave"
                + (" (with --force if the other managers are gone)" if self._member.is_manager else ""),
            )

    def _check_host(self, what: str) -> list[str]:
        """Refuses a host that does not meet orch's requirements, and otherwise returns notes about it for the user.

        A rootless node is never refused, because its user cannot change the host.
        """
        findings = list(check_system(read_host_files(), is_rootless=self._options.is_rootless))
        problems = [each for each in findings if not each.is_note]
        if problems and not self._options.is_rootless:
            reasons, advice = [each.why for each in problems], [each.advice for each in problems]
            raise FailedPrecondition(what, "; ".join(reasons), "; ".join(advice))
        return [str(each) for each in findings]

    async def _addresses(self, what: str, request: AddressRequest, managers: Sequence[str] = ()) -> NodeAddresses:
        if self._member is None:
            self._address_tracker.forget()
        found = await asyncio.to_thread(
            node_addresses,
            request,
            managers=managers,
            advertise_default=self._options.advertise_address,
            listen_default=self._options.listen_address,
        )
        if self._options.is_rootless:  # No other node can join, so the choice of an address does not matter.
            return replace(found, explanation="")
        if request.data_path_address:
            found = replace(found, data_path=resolve_data_path_address(found.data_path))
        require_own_address(what, found)
        return found

    async def _joining_addresses(self, request: daemon.JoinClusterRequest, remote: Address) -> NodeAddresses:
        """Returns the addresses of a joining host, after checking that it reaches a manager's data-path address."""
        check = await JoinCheck.start(remote, request.token)
        addresses = await self._addresses(CANNOT_JOIN, request, check.advertised)
        is_chosen_by_user = request.data_path_address or request.advertise_address or self._options.advertise_address
        data_path = await check.data_path_address(addresses.data_path, may_choose=not is_chosen_by_user)
        return replace(addresses, data_path=data_path)


def _check_client_certificate(request: daemon.JoinClusterRequest) -> None:
    what = CANNOT_JOIN
    files = (request.datastore_cert_file, request.datastore_key_file)
    if any(files) and not all(files):
        advice = "give both --datastore-cert-file and --datastore-key-file"
        raise InvalidArgument(what, "a client certificate and its key belong together", advice)
    for path in filter(None, files):
        if not Path(path).is_file():
            raise InvalidArgument(what, f"there is no file {path} on this host", "correct the path, or copy the file")


def _with_accounts(options: DaemonOptions) -> DaemonOptions:
    """Chooses the accounts of the manager and the gateway. On a rootless node, both keep orchd's user."""
    if options.is_rootless:
        return options
    gateway = usable_account(GATEWAY_USER, find_account(GATEWAY_USER, uses_sockets=True), [options.run_dir])
    manager = manager_account(options.state_dir, options.run_dir)
    return replace(options, manager_account=manager, gateway_account=gateway)


def main() -> None:
    """Runs the daemon."""
    # Raise the limit on open files. Outside systemd, the soft limit is usually so low that one team's streams could
    # reach it.
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    try:
        options = read_options(sys.argv[1:])
        # Fail early if libnftables is missing, or the node would join a cluster and then fail to start its network
        # process.
        libnftables.load()
    except (RootlessError, NetworkError) as error:
        sys.exit(f"orchd: {error}")
    loggers.configure(level=options.log_level)
    if os.geteuid() != 0:
        # The rootless parent must be small and single-threaded, so it replaces this process.
        command = outside.command(options.state_dir, options.run_dir, sys.argv[1:])
        os.execv(command[0], command)  # noqa: S606 -- runs orch's own code
    systemd_notify.take_environment()
    for directory in (options.state_dir, options.run_dir):
        directory.mkdir(mode=0o711 if directory == options.run_dir else 0o700, parents=True, exist_ok=True)
    if not options.is_rootless:
        ensure_tmpfs(options.run_dir)  # In rootless mode, the subdirectories are already mounted.
    if not acquire_lock(options.state_dir / "orchd.lock"):
        sys.exit(f"orchd: another orchd uses {options.state_dir}; stop it first, or use a different --state-dir")
    convert_old_files(options.state_dir)
    os.umask(0o077)  # Other users can enter the state directory and the run directory, but must find nothing to read.
    options = _with_accounts(options)
    share_heap()
    # Imported objects live as long as the process, so the garbage collector need not scan them.
    gc.freeze()
    gc.set_threshold(GARBAGE_THRESHOLD)
    with contextlib.suppress(KeyboardInterrupt):
        orchd = Orchd(options)
        asyncio.run(orchd.run())
        if orchd.remove_everything and options.run_dir.is_mount():
            unmount(str(options.run_dir))


if __name__ == "__main__":
    main()
