"""The gRPC side of the gateway. Every call is made in the name of the HTTP client, with that client's rights."""

from __future__ import annotations

import dataclasses
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

import grpc.aio

from orch_proto import defaults
from orch_proto.ca_pb2_grpc import CAStub
from orch_proto.control_pb2 import Filter, GetRequest, ListRequest, ReportRefusalRequest
from orch_proto.control_pb2_grpc import ControlStub
from orch_proto.daemon_pb2 import NodeInfoRequest, NodeInfoResponse
from orch_proto.daemon_pb2_grpc import DaemonStub
from orch_proto.objects_pb2 import Cluster, Config, Network, Node, Secret, Service, Stack, Task, Volume
from orch_proto.types_pb2 import ObjectKind
from orch_rpc.callers import UserRole, act_as
from orch_rpc.channels import is_listening, unix_channel
from orch_rpc.errors import OrchError, Unavailable, rpc_errors
from orch_rpc.rate_limit import RateLimit
from orch_support import loggers

if TYPE_CHECKING:
    from orch_proto.ca_pb2_grpc import CAAsyncStub
    from orch_proto.control_pb2_grpc import ControlAsyncStub
    from orch_proto.daemon_pb2_grpc import DaemonAsyncStub

log = loggers.get("gateway")
T = TypeVar("T", bound=Cluster | Config | Network | Node | Secret | Service | Stack | Task | Volume)

#: Longer than the manager's own limits, so that its explanation arrives first.
_CALL_TIMEOUT_S: Final = defaults.RPC_TIMEOUT_MS / 1000 + 5
#: How long a request that the node can serve by itself waits for an election.
_ELECTION_WAIT_S: Final = 3.0


@dataclass(frozen=True, slots=True)
class Principal:
    """The authenticated client of an HTTP connection."""

    #: The name in the audit log.
    name: str
    role: UserRole
    #: Limits the client to the stacks with this prefix, unless it is empty.
    stack_prefix: str = ""
    #: Where the client connected from, for the audit log.
    address: str = dataclasses.field(default="", compare=False)


class Upstreams:
    """The channels to this node's daemon and manager. All requests share them."""

    def __init__(self, run_dir: Path) -> None:
        self.logged_denials = RateLimit(
            defaults.AUDIT_DENIALS * 1000 / defaults.AUDIT_WINDOW_MS, defaults.AUDIT_DENIALS
        )
        self.manager_socket = run_dir / "manager.sock"
        daemon = unix_channel(run_dir / "orchd.sock")
        self._manager_channel = unix_channel(self.manager_socket)
        self.manager = ControlStub(self._manager_channel)
        self.ca = CAStub(self._manager_channel)
        self.daemon = DaemonStub(daemon)
        self.worker = ControlStub(daemon)
        #: Whether the latest request about this node found no leader.
        self.is_leaderless = False

    @property
    def has_manager(self) -> bool:
        """Whether a manager accepts calls on this node."""
        is_connected = self._manager_channel.get_state() is grpc.ChannelConnectivity.READY
        return self.manager_socket.exists() and (is_connected or is_listening(self.manager_socket))


class _ActingStub:
    """Adds the client's identity to every call of a stub, and a default timeout to unary calls."""

    def __init__(self, stub: object, principal: Principal) -> None:
        self._stub = stub
        self._metadata = act_as(principal.name, principal.role, principal.stack_prefix, principal.address)

    def __getattr__(self, name: str) -> Any:
        method = getattr(self._stub, name)
        timeout_s = _CALL_TIMEOUT_S if isinstance(method, grpc.aio.UnaryUnaryMultiCallable) else None
        return partial(method, metadata=self._metadata, timeout=timeout_s)


def kind_of(cls: type[T]) -> ObjectKind.ValueType:
    """Returns the `ObjectKind` of a message class."""
    return ObjectKind.Value(f"OBJECT_KIND_{cls.__name__.upper()}")


class Backend:
    """The cluster as one client may see and change it."""

    def __init__(self, upstreams: Upstreams, principal: Principal) -> None:
        self._upstreams = upstreams
        self.principal = principal
        self._bypasses_manager = False

    async def bypass_leaderless_manager(self) -> None:
        """Lets the daemon serve this request, as on a worker, if neither it nor the node's manager reaches a leader."""
        upstreams = self._upstreams
        if not self.is_manager or (await self.node_info()).session_connected:
            upstreams.is_leaderless = False
        elif not upstreams.is_leaderless:
            try:
                await self.control.Get(GetRequest(kind=kind_of(Cluster)), timeout=_ELECTION_WAIT_S)
            except grpc.aio.AioRpcError as error:
                if error.code() not in {grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.UNAVAILABLE}:
                    raise
                upstreams.is_leaderless = True
        self._bypasses_manager = upstreams.is_leaderless

    @property
    def is_manager(self) -> bool:
        """Whether a manager on this node serves the request."""
        return self._upstreams.has_manager and not self._bypasses_manager

    def require_manager(self, advice: str = "Run this command on a manager") -> None:
        """Raises `Unavailable` on other nodes than managers, with the sentence that Docker's clients look for."""
        if self._bypasses_manager:
            raise Unavailable("the cluster has no leader", "", "bring more than half of the managers online")
        if not self.is_manager:
            raise Unavailable(
                f"This node is not a swarm manager. {advice}, "
                'or use "docker swarm init" or "docker swarm join" if the node is not in a cluster.'
            )

    @property
    def control(self) -> ControlAsyncStub:
        """The control API. On a worker, the daemon serves the part of it that concerns the node itself."""
        stub = self._upstreams.manager if self.is_manager else self._upstreams.worker
        return cast("ControlAsyncStub", _ActingStub(stub, self.principal))

    @property
    def daemon(self) -> DaemonAsyncStub:
        """The API of this node's daemon."""
        return cast("DaemonAsyncStub", _ActingStub(self._upstreams.daemon, self.principal))

    @property
    def ca(self) -> CAAsyncStub:
        """The API of the certificate authority, which only managers serve."""
        return cast("CAAsyncStub", _ActingStub(self._upstreams.ca, self.principal))

    async def cluster(self) -> Cluster:
        """Returns the cluster as this manager knows it, without asking the leader."""
        with rpc_errors("read the cluster"):
            return (await self.control.Get(GetRequest(kind=kind_of(Cluster), stale=True))).object.cluster

    async def report_denial(self, subject: str, error: OrchError) -> None:
        """Records a request that the gateway denied: in the audit log, or failing that in the node's log."""
        name, reason = self.principal.name, error.why or error.what
        subject = subject[: defaults.AUDIT_TEXT_CHARACTERS].encode(errors="replace").decode()
        try:
            with rpc_errors("record a denial"):
                await self.control.ReportRefusal(ReportRefusalRequest(object=subject, reason=reason))
        except OrchError:
            if not self._upstreams.logged_denials.delay_s(name, now := time.monotonic()):
                self._upstreams.logged_denials.charge(name, now)
                log.warning("request.denied", caller=name, object=subject, reason=reason)

    async def node_info(self) -> NodeInfoResponse:
        """Returns this node's ID, role and membership state."""
        with rpc_errors("query the node daemon"):
            return await self.daemon.NodeInfo(NodeInfoRequest())

    async def get(self, cls: type[T], reference: str) -> T:
        """Returns an object by name, ID or ID prefix.

        Raises:
            NotFound: The client can see no such object.
        """
        field = cls.__name__.lower()
        with rpc_errors(f"find the {field} {reference}"):
            response = await self.control.Get(GetRequest(kind=kind_of(cls), reference=reference))
        return cast("T", getattr(response.object, field))

    async def all(self, cls: type[T], **filters: str) -> list[T]:
        """Returns the objects of a kind that match filters of the control API, such as ``node=ID``."""
        field = cls.__name__.lower()
        conditions = [Filter(key=key, values=[value]) for key, value in filters.items()]
        request = ListRequest(kind=kind_of(cls), filters=conditions, paged=True)
        items: list[T] = []
        while True:
            with rpc_errors(f"list the {field}s"):
                response = await self.control.List(request)
            items += (getattr(item, field) for item in response.objects)
            if not response.next_page_token:
                return items
            request.page_token = response.next_page_token
