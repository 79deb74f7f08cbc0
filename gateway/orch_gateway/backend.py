"""The gateway's access to the cluster, through the sockets of this node's manager and daemon.

Every call is made in the name of the HTTP client, and with that client's rights.
"""

import re
import time
from pathlib import Path
from typing import Final

from orch import Client, Daemon, Denial, LocalSockets, OrchError, OutcomeUnknown, Principal, Unavailable
from orch_docker.info import MANAGER_UNAVAILABLE
from orch_model.nodes import missing_manager_reason
from orch_proto import defaults
from orch_proto.daemon_pb2 import NodeInfoResponse
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER
from orch_rpc.rate_limit import RateLimit
from orch_support import loggers

log = loggers.get("gateway")

#: How long a request waits for a leader election if the node could also serve it without a leader.
_ELECTION_WAIT_S: Final = 3.0


class NoLeader(Unavailable):
    """Raised when a request needs the cluster's leader, but the cluster has no leader."""

    def __init__(self, why: str = "", advice: str = "") -> None:
        super().__init__("the cluster has no leader", why, advice or "find the cause with `orch --stale cluster info`")


class NoManager(Unavailable):
    """Raised when a request needs a manager, but no manager is listening on this node.

    The message assumes that the node is a worker. `Backend.explain_no_manager` corrects it on a manager node.
    """


class Upstreams:
    """The gRPC channels to this node's daemon and manager, and other state that all requests share."""

    def __init__(self, run_dir: Path, own_dir: Path) -> None:
        self.logged_denials = RateLimit(
            defaults.AUDIT_DENIALS * 1000 / defaults.AUDIT_WINDOW_MS, defaults.AUDIT_DENIALS
        )
        self.own_dir = own_dir
        self.sockets = LocalSockets(run_dir)
        #: Whether the latest request for this node's containers, images or volumes found that there is no leader.
        self.is_leaderless = False


class Backend:
    """Gives one HTTP request access to the cluster, with the identity and rights of its sender."""

    def __init__(self, upstreams: Upstreams, principal: Principal) -> None:
        self._upstreams = upstreams
        self.principal = principal
        #: The directory on a tmpfs in which the gateway may create files.
        self.own_dir = upstreams.own_dir
        self._bypasses_manager = False
        #: Whether the request has changed something, so that repeating it may not be safe.
        self.has_written = False

    def note_write(self) -> None:
        """Records that the request has changed something."""
        self.has_written = True

    async def bypass_leaderless_manager(self) -> None:
        """Routes this request to the node's daemon instead of its manager if the cluster has no leader.

        This lets a manager node without a quorum serve its own containers, images and volumes, as a worker does. The
        manager is bypassed only if neither it nor the daemon reaches a leader.
        """
        upstreams = self._upstreams
        if not self.is_manager or (await self.node_info()).session_connected:
            upstreams.is_leaderless = False
        elif not upstreams.is_leaderless:
            try:
                await self.client.cluster.get(timeout_s=_ELECTION_WAIT_S)
            except OutcomeUnknown, Unavailable:
                upstreams.is_leaderless = True
        self._bypasses_manager = upstreams.is_leaderless

    @property
    def is_manager(self) -> bool:
        """Whether this request goes to a manager on this node: False on a worker, or if it is bypassed."""
        return self._upstreams.sockets.has_manager and not self._bypasses_manager

    def require_leader(self) -> None:
        """Raises `NoLeader` if this request bypasses the node's manager because there is no leader."""
        if self._bypasses_manager:
            raise NoLeader

    async def explain_no_leader(self) -> NoLeader:
        """Asks this node's manager why the cluster has no leader, and returns an error with that cause.

        If the manager does not answer, the error has no cause.
        """
        self._bypasses_manager = False
        try:
            info = await self.client.cluster.info()
        except OrchError:
            return NoLeader()
        return NoLeader(info.no_leader_reason, info.no_leader_advice)

    async def explain_no_manager(self, on_worker: OrchError) -> OrchError:
        """Returns the error to report when a request needed a manager and found none on this node.

        The daemon is asked for the node's role. On a worker, the result is `on_worker`. On a manager node, the error
        says why the manager is unavailable, for example that it is starting or locked.
        """
        try:
            info = await self.node_info()
        except OrchError as error:
            return error
        if info.role != NODE_ROLE_MANAGER:
            return on_worker
        return Unavailable(MANAGER_UNAVAILABLE, *missing_manager_reason(info))

    def require_manager(self, advice: str = "Run this command on a manager") -> None:
        """Raises `Unavailable` unless a manager on this node serves the request.

        On a worker, the message starts with "This node is not a swarm manager", which Docker's clients look for.
        """
        self.require_leader()
        if not self.is_manager:
            raise NoManager(
                f"This node is not a swarm manager. {advice}, "
                'or use "docker swarm init" or "docker swarm join" if the node is not in a cluster.'
            )

    async def require_all_containers(self, reference: str) -> None:
        """Checks that a container which was not found really does not exist, before a 404 is sent.

        Raises:
            Unavailable: this node's list of containers may be incomplete, because there is no leader, or because the
                node is a worker that has restarted.
        """
        if self._bypasses_manager:
            self.require_manager()
        if self.is_manager:
            return
        info = await self.node_info()
        if info.node_id and not info.knows_all_containers:
            why = "this node has restarted, and only a manager knows all of its containers"
            raise NoManager(f"cannot look up container {reference}", why, "run the command on a manager")

    @property
    def client(self) -> Client:
        """An orch client that acts as the request's sender.

        On a manager node, the calls go to the manager. On a worker they go to the daemon, which serves only the calls
        that concern the node itself.
        """
        return self._upstreams.sockets.client(self.principal, via_manager=self.is_manager, on_write=self.note_write)

    @property
    def local_daemon(self) -> Daemon:
        """A client for this node's daemon that acts as the request's sender."""
        return self._upstreams.sockets.daemon(self.principal)

    async def report_denial(self, method: str, path: str, denial: Denial) -> None:
        """Records in the audit log that the gateway has denied a request.

        If that fails, the denial goes to the node's log instead, with a rate limit for each user.
        """
        name = self.principal.name
        path = path[: defaults.AUDIT_TEXT_CHARACTERS // 2].encode(errors="replace").decode()
        action = describe_request(method, path)
        try:
            await self.client.cluster.report_refusal(action, f"{method} {path}", denial)
        except OrchError:
            now = time.monotonic()
            if not self._upstreams.logged_denials.delay_s(name, now):
                self._upstreams.logged_denials.charge(name, now)
                log.warning("request.denied", caller=name, action=action, reason=str(denial))

    async def node_info(self) -> NodeInfoResponse:
        """Returns this node's ID, role and membership state."""
        return await self.local_daemon.info()

    async def node_id(self) -> str:
        """Returns this node's ID. Raises `Unavailable` if the node is not in a cluster."""
        if node_id := (await self.node_info()).node_id:
            return node_id
        raise Unavailable("this node is not in a cluster", "", 'use "docker swarm init" or "docker swarm join"')


def describe_request(method: str, path: str) -> str:
    """Describes a Docker API request in words, for the audit log.

    For example, ``POST /containers/web/kill`` becomes "kill container web".
    """
    collection, *parts = re.sub(r"^/v[0-9.]+(?=/)", "", path).strip("/").split("/")
    noun = collection.removesuffix("s")
    if method == "DELETE":
        return f"remove {noun} {'/'.join(parts)}".strip()
    if method in ("GET", "HEAD") and parts[-1:] != ["archive"]:
        return " ".join(("read", collection, *(part for part in parts if part != "json")))
    if not parts:
        return f"request {collection}"
    *name, verb = parts
    if verb == "archive":
        verb = "copy files to" if method == "PUT" else "copy files from"
    verb = {"exec": "run a command in", "attach": "attach to"}.get(verb, verb)
    return f"{verb} {collection if verb in ('prune', 'load') else noun} {'/'.join(name)}".strip()
