"""Lists where each RPC method is served. A test checks the table against the protobuf definitions."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum
from typing import Final

from google.protobuf.descriptor import MethodDescriptor

from orch_proto import ca_pb2, control_pb2, dispatcher_pb2, raft_pb2


class ServedBy(Enum):
    """The manager that serves a method.

    HERE: the manager that receives the call. A read barrier makes its reads as current as the leader's.
    LEADER: only the leader. Other managers forward the call.
    """

    HERE = "here"
    LEADER = "leader"


@dataclass(frozen=True, slots=True)
class Method:
    """The routing properties of an RPC method."""

    #: The gRPC path, such as "/orch.v1.Control/Get".
    path: str
    served_by: ServedBy
    #: Whether the method is read-only and can be retried after a lost connection.
    repeatable: bool
    #: Whether leadership must be confirmed before a response that involved no write.
    needs_leader_check: bool
    #: Whether the method streams in either direction.
    streams: bool

    @property
    def outlasts_leadership(self) -> bool:
        """Whether the manager that took the call answers it even after another has become the leader."""
        return self.path.endswith("/Migrate")


_HERE: Final = (
    "Control/Get",
    "Control/List",
    "Control/ListLogins",
    "Control/ListTeams",
    "Control/Watch",
    "Control/Events",
    "Control/ObjectEvents",
    "Control/AuditLog",
    "Control/ReportRefusal",
    # Fetches the leader's view itself, and falls back to the local view.
    "Control/ClusterInfo",
    "Control/Backup",
    "Control/GetUnlockKey",
    # Agents are redirected to the leader, because their streams must not pass through another manager.
    "Dispatcher/Attach",
    "Relay/Open",
    "Relay/FetchImage",
    "Relay/WantedImages",
    "Relay/BuildLogin",
    "Relay/ReportNodeRefusal",
    "Raft/Stream",
    "Raft/Snapshot",
    "Raft/Probe",
    # The sealing key goes only to the manager whose own certificate asks for it.
    "Raft/GetDatastore",
    "Migration/Step",
    # Every manager has the root certificate, which a joining node verifies against its token.
    "CA/GetRootCertificate",
    # The response contains a private key, which must not leave the host.
    "CA/IssueServerCertificate",
    "CA/PageAddress",
    "CA/CheckSessions",
)
#: Read-only methods that the leader serves.
_LEADER_READS: Final = (
    "Control/PlanStack",
    "Control/PlanScale",
    "Control/PlanUpdate",
    "Control/DiffStack",
    "Control/Logs",
    "Control/ListDestinations",
    "Control/ListTraffic",
    "CA/RootStatus",
    "CA/ListUsers",
)
_LEADER_WRITES: Final = (
    "Control/ApplyStack",
    "Control/RemoveStack",
    "Control/Create",
    "Control/Update",
    "Control/Remove",
    "Control/ScaleServices",
    "Control/Rebalance",
    "Control/SetTeam",
    "Control/RemoveTeam",
    "Control/UnlockKey",
    "Control/SetLogin",
    "Control/RemoveLogin",
    "Control/AddDestination",
    "Control/RemoveDestination",
    "Control/TestDestinations",
    "Control/Migrate",
    # These need the leader's agent sessions, and some of them remove images or volumes.
    "Control/CallNodes",
    "Control/Exec",
    "Control/SendToNode",
    "Control/TransferVolume",
    "CA/IssueNodeCertificate",
    "CA/IssueUserCertificate",
    "CA/RemoveUser",
    "CA/IssueSignInCode",
    "CA/SignIn",
    "CA/SignOut",
    "CA/JoinTokens",
    "CA/RotateRoot",
    "Raft/Join",
)


#: Methods whose response comes from nodes or from Raft membership instead of the store.
_NO_LEADER_CHECK: Final = frozenset(
    (
        "Control/Logs",
        "Control/ListTraffic",
        "Control/CallNodes",
        "Control/Exec",
        "Control/SendToNode",
        "Control/TransferVolume",
        "Control/Migrate",
        "Control/TestDestinations",
        "Raft/Join",
    )
)


def _declared_methods() -> dict[str, MethodDescriptor]:
    return {
        f"{service.name}/{method.name}": method
        for file in (control_pb2, dispatcher_pb2, ca_pb2, raft_pb2)
        for service in file.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }


def _table() -> dict[str, Method]:
    contract = _declared_methods()
    table = {}
    for names, served_by, repeatable in (
        (_HERE, ServedBy.HERE, True),
        (_LEADER_READS, ServedBy.LEADER, True),
        (_LEADER_WRITES, ServedBy.LEADER, False),
    ):
        for name in names:
            description = contract[name]
            path = f"/{description.containing_service.full_name}/{description.name}"
            table[path] = Method(
                path,
                served_by,
                repeatable,
                served_by is ServedBy.LEADER and name not in _NO_LEADER_CHECK,
                bool(description.client_streaming or description.server_streaming),
            )
    return table


METHODS: Final = _table()
