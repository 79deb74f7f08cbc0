"""Runs everything that a node needs while it is a member of a cluster.

That is the keeper (the container shim), the agent, certificate renewal and, on managers, the manager process. The
certificate determines the node's role. When a renewal changes the role, the manager process is started or stopped,
which does not affect the agent and its tasks.
"""

import asyncio
import contextlib
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

import grpc
from msgspec.structs import replace

from orch_agent.daemon.agent import Agent
from orch_agent.daemon.certificate_renewal import CertificateRenewer
from orch_agent.daemon.manager_process import LOG_ADVICE, ManagerRunner, ManagerSettings, ManagerStartup
from orch_agent.daemon.manager_state import erase_state
from orch_agent.daemon.options import DaemonOptions
from orch_agent.daemon.upgrade import replace_outdated_network_processes
from orch_agent.firewall.openings import HostOpenings
from orch_agent.gateway.activation import GatewayActivator
from orch_agent.gateway.web_ui_socket import WebUiSocket
from orch_agent.host.membership import NodeMembership, NodeStateFile
from orch_agent.host.processes import haproxy_command, network_command, proxy_command, wait_for_exit
from orch_agent.local_control.event_history import EVENTS_FILE
from orch_kernel import KernelError
from orch_model.access.certificate_roles import CertificateRole
from orch_network.limits import HAPROXY_PROCESS, NETWORK_PROCESS, PROXY_PROCESS
from orch_proto import objects_pb2 as objects
from orch_proto import specs_pb2 as specs
from orch_proto.control_pb2 import ClusterInfoRequest
from orch_proto.control_pb2_grpc import ControlStub
from orch_rpc.addresses import Address
from orch_rpc.certificates import cluster_of_root, is_issued_by
from orch_rpc.channels import SESSION_OPTIONS, is_listening, unix_channel
from orch_rpc.errors import FailedPrecondition, Unavailable
from orch_rpc.identity import Identity, IdentityStore
from orch_rpc.tls import ManagerChannels, fetch_root
from orch_rpc.tokens import parse_token
from orch_runtime.daemon import ensure_keeper, is_keeper_running
from orch_runtime.errors import RuntimeFailure
from orch_support import loggers
from orch_support.cancellation import TaskGroup, first_error_group
from orch_support.clock import now_unix_ms
from orch_support.waiting import until_tick_s

log = loggers.get("member")
KEEPER_CHECK_S = 1.0
LEAVE_WAIT_S = 30.0
READY_POLL_S = 0.01
#: A command stops waiting for the node to start when this many checks in a row find a problem, such as an unreachable
#: etcd.
OBSTACLE_CHECKS = 20
OBSTACLE_CHECK_S = 1.0
#: A manager that takes longer than this to answer counts as slow.
_RESPONSE_WAIT_S = 1.0
_START_OVER = "To start over, run orch cluster leave --force and repeat the command"
#: In a healthy cluster, a demoted manager receives its new certificate within this time.
DEMOTION_WAIT_S = 30.0
_ROLES = {
    specs.NODE_ROLE_MANAGER: CertificateRole.MANAGER,
    specs.NODE_ROLE_WORKER: CertificateRole.WORKER,
}


class ClusterNode:
    """This node while it belongs to a cluster: starts and stops its agent, keeper and manager process.

    It also renews the node's certificate, and applies promotions and demotions.

    Args:
        membership: the node's cluster membership.
        identities: stores the node's certificate.
        options: the daemon's options.
        gateway: serves the web UI and the Docker API.
        state: stores the membership.
        group: owns the background tasks.
    """

    def __init__(
        self,
        membership: NodeMembership,
        *,
        identities: IdentityStore,
        options: DaemonOptions,
        gateway: GatewayActivator,
        state: NodeStateFile,
        group: TaskGroup,
    ) -> None:
        self.membership = membership
        self._options = options
        self._state = state
        self._group = group
        self._identities = identities
        self._certificates = CertificateRenewer(identities, lambda: self.membership.managers)
        self._channels = ManagerChannels(self._certificates.source, SESSION_OPTIONS)
        self._session_identity: Identity | None = None
        self.manager: ManagerRunner | None = None
        self._web_ui = WebUiSocket(gateway, options.run_dir, options.web_ui)
        self.agent = Agent(membership, options, dial=self._dial, node=self, gateway=gateway)
        self._tasks: list[asyncio.Task[None]] = []
        self._starting: asyncio.Task[None] | None = None
        self._is_stopped = False
        self._role_change = asyncio.Lock()

    @property
    def identity(self) -> Identity:
        """The node's current certificate, private key and trusted root CAs."""
        return self._certificates.source.current()

    @property
    def is_manager(self) -> bool:
        """Whether the certificate grants the manager role."""
        return self.identity.role is CertificateRole.MANAGER

    @property
    def has_expired(self) -> bool:
        """Whether the certificate has expired, in which case other nodes reject this one."""
        return self.certificate_expiry_unix_ms <= now_unix_ms()

    @property
    def certificate_expiry_unix_ms(self) -> int:
        """The expiry time of the certificate."""
        return self.identity.facts.not_after_unix_ms

    @property
    def manager_socket(self) -> Path:
        """The socket through which the local CLI reaches the manager."""
        return self._options.manager_socket

    @property
    def manager_problem(self) -> tuple[str, str] | None:
        """The problem that this node's manager process reports, as (reason, advice).

        None if it reports no problem, or if this node does not run a manager.
        """
        return self.manager.problem if self.manager is not None else None

    # ---- life cycle --------------------------------------------------------------------------------

    async def start(self, startup: ManagerStartup) -> None:
        """Starts the keeper, the agent and any manager process, without waiting for them to connect."""
        for directory in (self._options.runtime_root, self._options.network_root):
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if self.is_manager:
            # The manager is the slowest to start. The agent retries until it is up.
            self._start_manager(startup)
        # Start the agent in a separate asyncio task, so that an interrupted command does not leave the node without an
        # agent.
        self._starting = self._group.create_task(self._start_agent(), name="agent-start")
        await self._wait_until_started()

    async def _wait_until_started(self) -> None:
        if self._starting is not None:
            await asyncio.wait({self._starting})

    async def _start_agent(self) -> None:
        await asyncio.to_thread(replace_outdated_network_processes, self._options.network_root)
        await self._start_keeper()
        self._tasks = [
            self._group.create_task(self._watch_keeper(), name="keeper-watch"),
            self._group.create_task(self.agent.run(), name="agent"),
            self._group.create_task(self._certificates.run(self._on_renewed), name="certificate"),
        ]

    async def identity_for_rejoining(self, manager: Address, token: str) -> Identity | None:
        """Returns the certificate and key with which this node can join again and keep its node ID.

        A node may join without leaving first if its certificate has expired, or if it is disconnected and the token is
        for its own cluster. That cluster may have been restored at another address, or with an earlier root CA, so an
        earlier identity may be the one that matches. Returns None if the node must leave its cluster first.

        Raises:
            OrchError: the manager is unreachable or does not match the token.
        """
        if self.agent.session_connected and not self.has_expired:
            return None
        root = await fetch_root(manager, parse_token(token).root_digest)
        if cluster_of_root(root) != self.membership.cluster_id and not self.has_expired:
            return None
        for identity in (self.identity, *self._identities.retired()):
            if is_issued_by(identity.certificate_pem, [root]):
                return identity
        return self.identity

    async def wait_for_demotion(self) -> bool:
        """Waits up to `DEMOTION_WAIT_S` for this node to be demoted, and returns whether it is now a worker."""
        deadline = asyncio.get_running_loop().time() + DEMOTION_WAIT_S
        while self.is_manager and asyncio.get_running_loop().time() <= deadline:  # noqa: ASYNC110 -- it is a file
            await asyncio.sleep(READY_POLL_S)
        return not self.is_manager

    async def stop(self) -> None:
        """Stops the agent and the manager. Containers and the keeper keep running."""
        self._is_stopped = True
        await self._wait_until_started()
        self._web_ui.close()
        tasks, self._tasks = self._tasks, []
        for task in reversed(tasks):
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        if self.manager is not None:
            await self.manager.stop()
            self.manager = None
        await self._channels.close()

    async def shut_down(self) -> None:
        """Prepares for a host shutdown: stops all tasks and then the manager, which transfers its leadership."""
        await self.agent.stop_all_tasks(objects.NODE_STOP_REASON_SHUTDOWN)
        await self.stop()

    async def tear_down(self, *, is_last_manager: bool = False) -> list[str]:
        """Stops the tasks, network, runtime and manager of a node that leaves, and deletes their state.

        Volumes and images are kept. So are the files of standalone containers, because a restored backup may still have
        those containers.

        Args:
            is_last_manager: also delete the cluster's state from etcd.

        Returns:
            Notes for the user about what was kept and what failed.
        """
        await self._wait_until_started()
        notes = await self.agent.stop_all_tasks(objects.NODE_STOP_REASON_LEAVE, LEAVE_WAIT_S)
        notes += await self.agent.remove_kernel_state(force=True)
        await self.stop()
        notes += await self.agent.release_pool()
        notes += await self._close_firewall()
        if is_last_manager:
            notes += await erase_state(self._options.manager_files)
        obsolete = ["manager", "uploads", "finished-jobs", "usage"]
        if kept := self.agent.kept_container_names():
            notes.append(f"the files of these containers become volumes in the node's next cluster: {', '.join(kept)}")
            await self.agent.remove_service_logs()
        else:
            obsolete += ["logs", "snapshots"]
        notes.append("any logs of services on this node were deleted; its volumes and images stay")
        for directory in obsolete:
            await asyncio.to_thread(shutil.rmtree, self._options.state_dir / directory, ignore_errors=True)
        for name in ("manager.retired", EVENTS_FILE):
            (self._options.state_dir / name).unlink(missing_ok=True)
        for directory in ("tasks", "runtime", "network"):
            await asyncio.to_thread(shutil.rmtree, self._options.run_dir / directory, ignore_errors=True)
        return notes

    async def _close_firewall(self) -> list[str]:
        """Removes what orch has opened in the host's firewall, because the consent was given for this cluster."""
        openings = HostOpenings(self._options.state_dir, is_automatic=self._options.firewall)
        if not self._options.firewall:
            advice = "to close the ports that orch has opened, run: orch node firewall --remove"
            return [advice] if openings.record.rules else []
        try:
            closed = await asyncio.to_thread(openings.close)
        except (FailedPrecondition, OSError) as error:
            return [str(error)]
        return ["orch has removed its rules from this host's firewall"] if closed.ran else []

    # ---- waiting for the manager -------------------------------------------------------------------

    async def wait_connected(self, what: str, retry_advice: str = _START_OVER) -> None:
        """Waits until the agent has a session with the leader. There is no timeout, because the node may just be slow.

        Args:
            what: the first part of the error message, such as "the cluster was created, but ...".
            retry_advice: a sentence that says how to try again.

        Raises:
            FailedPrecondition: the manager exited, or the node was stopped.
            Unavailable: the manager keeps reporting a problem, or the agent keeps failing to connect.
        """
        if self.is_manager:
            await self.wait_for_manager(what, retry_advice)
        await self._wait(lambda: self.agent.session_connected, what, retry_advice, needs_session=True)

    async def wait_for_manager(self, what: str, retry_advice: str = _START_OVER) -> None:
        """Waits, without a timeout, until this node's newly started manager process accepts connections.

        Args:
            what: the first part of the error message.
            retry_advice: a sentence that says how to try again if the manager crashes.

        Raises:
            FailedPrecondition: the manager exited, or the node was stopped.
            Unavailable: the manager keeps reporting a problem.
        """
        await self._wait(lambda: self.manager is None or self._is_manager_listening(), what, retry_advice)
        self.agent.reconnect_now()  # The agent has been backing off while the manager was starting.

    async def wait_while_manager_starts(self) -> None:
        """Waits until the manager, if there is one, accepts connections, exits or reports a problem."""
        if (manager := self.manager) is None:
            return
        exits = manager.exits
        while self.manager is manager and not self._is_manager_listening():
            if manager.failure or manager.exits > exits or manager.problem:
                return
            await asyncio.sleep(READY_POLL_S)

    async def _wait(
        self, is_ready: Callable[[], bool], what: str, retry_advice: str, *, needs_session: bool = False
    ) -> None:
        """Polls until `is_ready` returns True, without a timeout.

        Raises an error that starts with `what` if the node is stopped, the manager process exits, or a problem persists
        for `OBSTACLE_CHECKS` checks.
        """

        async def poll() -> None:
            while True:
                if self._is_stopped:
                    reason = "meanwhile, the node left the cluster or changed its address, or orchd was stopped"
                    raise FailedPrecondition(what, reason, "check the node's state with orch node info")
                if self.manager is not None and self.manager.exits:
                    raise FailedPrecondition(what, *self.manager.explain_exit(retry_advice))
                if is_ready():
                    return
                await asyncio.sleep(READY_POLL_S)

        async def fail_on_lasting_obstacle() -> None:
            checks = 0
            while True:
                await asyncio.sleep(OBSTACLE_CHECK_S)
                obstacle = await self._find_obstacle(what, retry_advice, needs_session=needs_session)
                checks = checks + 1 if obstacle else 0
                if obstacle and checks >= OBSTACLE_CHECKS:
                    raise obstacle

        async with first_error_group() as group:
            checking = group.create_task(fail_on_lasting_obstacle())
            await poll()
            checking.cancel()

    async def _find_obstacle(self, what: str, retry_advice: str, *, needs_session: bool) -> Unavailable | None:
        """Returns an error for the problem that currently keeps the manager from starting or the agent from connecting.

        Returns None if neither reports a problem, or if the manager may just be slow.
        """
        if problem := self.manager_problem:
            return Unavailable(what, *problem)
        if not needs_session or not self.agent.last_error:
            return None
        is_only_manager = self.membership.managers == (self.membership.advertise_address,)
        if is_only_manager and not await self._is_manager_responsive():
            return None
        advice = (
            f"the node keeps trying: check that it can reach {', '.join(self.membership.managers)}, and {LOG_ADVICE}. "
            "If a manager has a firewall, run there: orch node firewall --apply"
        )
        return Unavailable(what, self.agent.last_error, f"{advice}. {retry_advice}")

    def _is_manager_listening(self) -> bool:
        return self.manager is not None and self.manager.running and is_listening(self.manager_socket)

    async def _is_manager_responsive(self) -> bool:
        try:
            async with unix_channel(self.manager_socket) as channel:
                await ControlStub(channel).ClusterInfo(ClusterInfoRequest(), timeout=_RESPONSE_WAIT_S)
        except grpc.aio.AioRpcError as error:
            return error.code() not in (grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNAVAILABLE)
        return True

    # ---- updates from the leader -------------------------------------------------------------------

    def node_changed(self, node: objects.Node) -> None:
        """Applies the leader's update of this node's Node object.

        Saves the node's name, and triggers a certificate renewal if the node's role has changed or the leader asks for
        a rotation.
        """
        if self.manager is not None:
            # A message from the leader proves that the cluster exists, so the bootstrap file is no longer needed. If
            # deleting it fails, the next message retries.
            with contextlib.suppress(OSError):
                self.manager.remove_bootstrap_file()
        if node.description.hostname != self.membership.hostname:
            self.save(replace(self.membership, hostname=node.description.hostname))
        desired_role = _ROLES.get(node.role or node.spec.desired_role)
        if desired_role is not None and desired_role is not self.identity.role:
            log.info("node.role_changing", desired=desired_role, current=self.identity.role)
            self._certificates.renew_now()
        elif node.certificate.state == objects.ISSUANCE_STATE_ROTATE:
            self._certificates.renew_now()

    def managers_changed(self, addresses: tuple[str, ...]) -> None:
        """Saves the manager addresses for use after a restart."""
        self.save(replace(self.membership, managers=addresses))

    def save(self, membership: NodeMembership) -> None:
        """Replaces the node's membership, also on disk. New addresses take effect when the node is started again."""
        self.membership = membership
        try:
            self._state.save(membership)
        # A full disk must not end the session. Each new session delivers the same information again.
        except OSError as error:
            log.warning("node.membership_not_saved", why=str(error))

    def _dial(self, address: str) -> grpc.aio.Channel:
        self._session_identity = self.identity
        return self._channels.only(address)

    async def _on_renewed(self, identity: Identity) -> None:
        """Applies a renewed certificate: schedules a new session with the leader, and applies any change of role.

        The manager process is started after a promotion. After a demotion, it is stopped and its state is deleted.
        """
        if (old := self._session_identity) is not None:
            # Exec and logs use the session's connection, which keeps the old certificate. Replacing the session ends
            # open shells, so that is postponed while the managers still accept the old certificate.
            is_demoted = old.role is CertificateRole.MANAGER and identity.role is CertificateRole.WORKER
            remaining_s = (old.facts.not_after_unix_ms - now_unix_ms()) / 1000
            self.agent.replace_session_after(0 if is_demoted else remaining_s / 2)
        async with self._role_change:
            if identity.role is CertificateRole.MANAGER and self.manager is None:
                log.info("node.promoted", node=self.membership.node_id)
                self._start_manager(ManagerStartup())
            elif identity.role is CertificateRole.WORKER and self.manager is not None:
                log.info("node.demoted", node=self.membership.node_id)
                self._web_ui.close()
                await self.manager.stop()
                self.manager = None
                await asyncio.to_thread(shutil.rmtree, self._options.state_dir / "manager", ignore_errors=True)

    # ---- processes ---------------------------------------------------------------------------------

    def _start_manager(self, startup: ManagerStartup) -> None:
        own = self.membership.advertise_address
        settings = ManagerSettings(
            files=self._options.manager_files,
            node_id=self.membership.node_id,
            listen_address=self.membership.listen_address,
            advertise_address=self.membership.advertise_address,
            metrics_address=self._options.manager_metrics_address,
            log_level=self._options.log_level,
            other_managers=tuple(address for address in self.membership.managers if address != own),
            client_certificate=(self.membership.datastore_cert_file, self.membership.datastore_key_file),
        )
        with contextlib.suppress(OSError):  # The manager reports it if it cannot read the certificate.
            self._identities.share()
        self._web_ui.open(self.membership.host)
        self.manager = ManagerRunner(settings, startup, self._group)

    def _ensure_keeper(self) -> None:
        scope = self._options.scope
        with scope.kept_active() if scope else contextlib.nullcontext():
            ensure_keeper(
                root=str(self._options.runtime_root),
                cgroup_parent=self._options.cgroup_parent,
                managed_processes={
                    NETWORK_PROCESS: network_command(root=self._options.network_root, node=self._options.hostname)
                },
                launch_prefix=scope.launch_prefix() if scope else (),
                on_demand_processes={
                    PROXY_PROCESS: proxy_command(root=self._options.network_root),
                    HAPROXY_PROCESS: haproxy_command(directory=self._options.ingress_dir),
                },
            )

    async def _watch_keeper(self) -> None:
        """Watches the keeper (the container shim) until cancelled, and restarts it if it dies.

        The keeper dies only if it hits a bug or an operator kills it.
        """
        while True:
            with contextlib.suppress(OSError, ValueError):  # The keeper has exited, or is only just starting.
                if is_keeper_running(str(self._options.runtime_root)):
                    await wait_for_exit(int((self._options.runtime_root / "keeper.lock").read_text()))
            await asyncio.sleep(until_tick_s(KEEPER_CHECK_S))
            if is_keeper_running(str(self._options.runtime_root)):
                continue
            log.error("keeper.died", why="unknown", then="restarting it; containers keep running")
            await self._start_keeper()

    async def _start_keeper(self) -> None:
        """Starts the keeper (the container shim), unless it is already running.

        A failure is only logged: the manager keeps serving, and the node reports itself as unhealthy.
        """
        try:
            await asyncio.to_thread(self._ensure_keeper)
        except (RuntimeFailure, KernelError, OSError, subprocess.SubprocessError) as error:
            log.warning("keeper.not_started", why=str(error))
