"""The gateway's access to the cluster. Every call is made in the name of the HTTP client, with that client's rights."""

from __future__ import annotations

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

#: How long a request that the node can serve on its own waits for an election.
_ELECTION_WAIT_S: Final = 3.0


class NoLeader(Unavailable):
    """Raised for a request that needs the leader while there is none."""

    def __init__(self, why: str = "", advice: str = "") -> None:
        super().__init__("the cluster has no leader", why, advice or "find the cause with `orch --stale cluster info`")


class NoManager(Unavailable):
    """Raised for a request that needs a manager while none listens here. Its message assumes a worker."""


class Upstreams:
    """The channels to this node's daemon and manager. All requests share them."""

    def __init__(self, run_dir: Path) -> None:
        self.logged_denials = RateLimit(
            defaults.AUDIT_DENIALS * 1000 / defaults.AUDIT_WINDOW_MS, defaults.AUDIT_DENIALS
        )
        self.run_dir = run_dir
        self.sockets = LocalSockets(run_dir)
        #: Whether the latest request about this node found no leader.
        self.is_leaderless = False


class Backend:
    """The cluster as one client may see and change it."""

    def __init__(self, upstreams: Upstreams, principal: Principal) -> None:
        self._upstreams = upstreams
        self.principal = principal
        #: The node's directory for sockets.
        self.run_dir = upstreams.run_dir
        self._bypasses_manager = False
        #: Whether the request has changed something, so that repeating it may not be safe.
        self.has_written = False

    def note_write(self) -> None:
        """Records that the request has changed something."""
        self.has_written = True

    async def bypass_leaderless_manager(self) -> None:
        """Lets the daemon serve this request, as on a worker, if neither it nor the node's manager reaches a leader."""
        upstreams = self._upstreams
        if not self.is_manager or (await self.node_info()).session_connected:
            upstreams.is_leaderless = False
        elif not upstreams.is_leaderless:
            try:
                await self.client.cluster.get(timeout_s=_ELECTION_WAIT_S)
            except (OutcomeUnknown, Unavailable):
                upstreams.is_leaderless = True
        self._bypasses_manager = upstreams.is_leaderless

    @property
    def is_manager(self) -> bool:
        """Whether a manager on this node serves the request."""
        return self._upstreams.sockets.has_manager and not self._bypasses_manager

    def require_leader(self) -> None:
        """Raises `Unavailable` if this node is a manager that is bypassed because it reaches no leader."""
        if self._bypasses_manager:
            raise NoLeader

    async def explain_no_leader(self) -> NoLeader:
        """Returns the error with the cause, which only the manager knows."""
        self._bypasses_manager = False
        try:
            info = await self.client.cluster.info()
        except OrchError:
            return NoLeader()
        return NoLeader(info.no_leader_reason, info.no_leader_advice)

    async def explain_no_manager(self, on_worker: OrchError) -> OrchError:
        """Returns that this node's manager is starting or locked, or else `on_worker`. The daemon knows the role."""
        try:
            info = await self.node_info()
        except OrchError as error:
            return error
        if info.role != NODE_ROLE_MANAGER:
            return on_worker
        return Unavailable(MANAGER_UNAVAILABLE, *missing_manager_reason(info))

    def require_manager(self, advice: str = "Run this command on a manager") -> None:
        """Raises `Unavailable` unless this node is a manager, with the sentence that Docker's clients look for."""
        self.require_leader()
        if not self.is_manager:
            raise NoManager(
                f"This node is not a swarm manager. {advice}, "
                'or use "docker swarm init" or "docker swarm join" if the node is not in a cluster.'
            )

    async def require_all_containers(self, reference: str) -> None:
        """Raises `Unavailable` if a container that this node has not found may exist nevertheless."""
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
        """The cluster. On a worker, the daemon serves the calls that concern the node itself."""
        return self._upstreams.sockets.client(self.principal, via_manager=self.is_manager, on_write=self.note_write)

    @property
    def local_daemon(self) -> Daemon:
        """This node's daemon."""
        return self._upstreams.sockets.daemon(self.principal)

    async def report_denial(self, method: str, path: str, denial: Denial) -> None:
        """Records a request that the gateway denied: in the audit log, or failing that in the node's log."""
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
    """Says what a request to the Docker API does: "kill container web" for ``POST /containers/web/kill``."""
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
