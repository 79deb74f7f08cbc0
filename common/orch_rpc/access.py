"""The access table: which callers may use each RPC method. Methods that are not listed are denied.

    LOCAL      root or the orch group, over a manager's Unix socket
    MANAGER    a manager certificate
    WORKER     a worker certificate, valid only for its own node (`Call.require_node`)
    ADMIN      a user certificate with the admin role; likewise READ
    DEPLOY     a member of a team; each request must also pass `ServerPolicy.check_scope`
    ANONYMOUS  TLS without a client certificate, used by joining nodes

A forwarded call is authorized as its original caller.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Flag, auto
from typing import Any, Final

from orch_model.nodes import FILE_CALLS, READ_ONLY_CALLS
from orch_proto import control_pb2 as control
from orch_rpc.actions import kind_name, transfer_name
from orch_rpc.callers import Caller, CallerKind, UserRole


class Callers(Flag):
    """Categories of callers, and common combinations of them."""

    NOBODY = 0
    LOCAL = auto()
    MANAGER = auto()
    WORKER = auto()
    READ = auto()
    DEPLOY = auto()
    ADMIN = auto()
    ANONYMOUS = auto()

    READERS = LOCAL | MANAGER | READ | DEPLOY | ADMIN
    DEPLOYERS = LOCAL | DEPLOY | ADMIN
    ADMINS = LOCAL | ADMIN
    NODES = MANAGER | WORKER
    AUTHENTICATED = LOCAL | MANAGER | WORKER | READ | DEPLOY | ADMIN


_USERS: Final = {UserRole.READ: Callers.READ, UserRole.DEPLOY: Callers.DEPLOY, UserRole.ADMIN: Callers.ADMIN}
_KINDS: Final = {
    CallerKind.LOCAL: Callers.LOCAL,
    CallerKind.MANAGER: Callers.MANAGER,
    CallerKind.WORKER: Callers.WORKER,
    CallerKind.ANONYMOUS: Callers.ANONYMOUS,
}


def category_of(caller: Caller) -> Callers:
    """Returns the category that a caller belongs to."""
    return _KINDS[caller.kind] if caller.user_role is None else _USERS[caller.user_role]


def is_admin(caller: Caller) -> bool:
    """Returns whether the caller is an administrator."""
    return bool(category_of(caller) & Callers.ADMINS)


@dataclass(frozen=True, slots=True)
class Variants:
    """The kinds of request that one method carries. A kind that is not listed is denied."""

    #: Returns the kind of a request, or of one message of a stream.
    kind_of: Callable[[Any], str]
    #: Who may send each kind.
    callers: Mapping[str, Callers]

    def __call__(self, request: Any) -> Callers:
        """Returns who may send a request."""
        return self.callers.get(self.kind_of(request), Callers.NOBODY)


@dataclass(frozen=True, slots=True)
class AccessRule:
    """The access rule for one method."""

    #: Who may call the method.
    callers: Callers
    #: Whether the method changes state. If so, every call is audited.
    writes: bool = False
    #: Further restrictions that depend on the content of the request.
    variants: Variants | None = None
    #: Overrides `writes` based on the content of the request.
    is_write: Callable[[Any], bool] | None = None


# ---- request kinds ----------------------------------------------------------------

_OBJECT_KINDS: Final = {
    **dict.fromkeys(("service", "network", "secret", "config", "volume", "stack"), Callers.DEPLOYERS),
    **dict.fromkeys(("task", "node", "cluster"), Callers.ADMINS),
}
_NODE_CALLS: Final = {
    "disk_usage": Callers.READERS,
    "image_list": Callers.READERS,
    "image_inspect": Callers.READERS,
    "image_transfers": Callers.READERS,
    "routes_served": Callers.READERS,
    "volume_list": Callers.READERS,
    "task_stats": Callers.READERS,
    "usage": Callers.READERS,
    "image_tag": Callers.ADMINS,
    "image_remove": Callers.ADMINS,
    "image_resolve": Callers.DEPLOYERS,
    "volume_create": Callers.DEPLOYERS,
    "volume_prune": Callers.DEPLOYERS,
    "volume_supersede": Callers.NOBODY,  # only the leader sends it
    "volume_remove": Callers.DEPLOYERS,
    "network_examine": Callers.ADMINS,
    "ports_try": Callers.ADMINS,
}
#: The kind of the messages that follow the start of a stream.
_INPUT: Final = "input"
#: Calls about a task go through Exec only, where the manager resolves the task and fills in its ID.
_TASK_RELAYS: Final = dict.fromkeys(
    ("exec", "attach", *sorted(FILE_CALLS), "kill", "pause", "port_forward", "processes", _INPUT),
    Callers.DEPLOYERS,
)
_NODE_RELAYS: Final = {
    "image_build": Callers.DEPLOYERS,
    "image_fetch": Callers.DEPLOYERS,
    "image_import": Callers.DEPLOYERS,
    "image_load": Callers.DEPLOYERS,
    "image_pull": Callers.DEPLOYERS,
    "image_push": Callers.ADMINS,  # uses the cluster's or the node's credentials
    "image_save": Callers.ADMINS,
    "image_prune": Callers.ADMINS,
    "registry_check": Callers.DEPLOYERS,
    _INPUT: Callers.DEPLOYERS,
}
_VOLUME_TRANSFERS: Final = {
    **dict.fromkeys(("export", "import", "move", _INPUT), Callers.DEPLOYERS),
    "evacuate": Callers.ADMINS,
}


def _volume_transfer(request: control.TransferVolumeRequest) -> str:
    return transfer_name(request.start) if request.HasField("start") else _INPUT


def _removed_kind(request: control.RemoveRequest) -> str:
    kind = kind_name(request.kind)
    return "container" if kind == "task" and request.container_only else kind


def _task_relay(request: control.ExecRequest) -> str:
    return (request.start.task_call.WhichOneof("call") or "exec") if request.HasField("start") else _INPUT


def _node_relay(request: control.SendToNodeRequest) -> str:
    return (request.start.call.WhichOneof("call") or "") if request.HasField("start") else _INPUT


def _read(callers: Callers = Callers.READERS) -> AccessRule:
    return AccessRule(callers)


def _write(callers: Callers, **options: Any) -> AccessRule:
    return AccessRule(callers, writes=True, **options)


# ---- the table ----------------------------------------------------------------

_CONTROL: Final[Mapping[str, AccessRule]] = {
    "ApplyStack": _write(Callers.DEPLOYERS),
    "PlanStack": _read(),
    "DiffStack": _read(),
    "RemoveStack": _write(Callers.DEPLOYERS),
    "Get": _read(),
    "List": _read(),
    "Create": _write(
        Callers.DEPLOYERS,
        variants=Variants(lambda request: request.spec.WhichOneof("spec") or "", _OBJECT_KINDS),
    ),
    "Update": _write(
        Callers.DEPLOYERS,
        variants=Variants(lambda request: kind_name(request.kind), _OBJECT_KINDS),
    ),
    "Remove": _write(
        Callers.DEPLOYERS,
        variants=Variants(_removed_kind, {**_OBJECT_KINDS, "container": Callers.DEPLOYERS}),
    ),
    "ScaleServices": _write(Callers.DEPLOYERS),
    "Rebalance": _write(Callers.DEPLOYERS),
    "PlanScale": _read(Callers.DEPLOYERS),
    "PlanUpdate": AccessRule(
        Callers.DEPLOYERS, variants=Variants(lambda request: kind_name(request.kind), _OBJECT_KINDS)
    ),
    "SetTeam": _write(Callers.ADMINS),
    "ListTeams": _read(),
    "RemoveTeam": _write(Callers.ADMINS),
    "Watch": _read(),
    "Events": _read(),
    "ObjectEvents": _read(),
    "AuditLog": _read(Callers.ADMINS),
    "ReportRefusal": _read(Callers.DEPLOYERS | Callers.READ),  # the handler writes the audit record
    "ClusterInfo": _read(),
    "Backup": _write(Callers.ADMINS),
    "GetUnlockKey": _write(Callers.ADMINS),  # audited, like a backup
    "UnlockKey": _write(Callers.ADMINS),
    "Migrate": _write(Callers.ADMINS),
    "SetLogin": _write(Callers.ADMINS),
    "ListLogins": _read(),
    "RemoveLogin": _write(Callers.DEPLOYERS),
    "AddDestination": _write(Callers.ADMINS),
    "ListDestinations": _read(Callers.ADMINS),
    "RemoveDestination": _write(Callers.ADMINS),
    "TestDestinations": _write(Callers.ADMINS),
    "ListTraffic": _read(),
    "CallNodes": _write(
        Callers.READERS,
        variants=Variants(lambda request: request.call.WhichOneof("call") or "", _NODE_CALLS),
        is_write=lambda request: request.call.WhichOneof("call") not in READ_ONLY_CALLS,
    ),
    "Logs": _read(),
    "Exec": _write(
        Callers.DEPLOYERS,
        variants=Variants(_task_relay, _TASK_RELAYS),
    ),
    "SendToNode": _write(
        Callers.DEPLOYERS,
        variants=Variants(_node_relay, _NODE_RELAYS),
    ),
    "TransferVolume": _write(Callers.DEPLOYERS, variants=Variants(_volume_transfer, _VOLUME_TRANSFERS)),
}
_PEOPLE: Final = Callers.DEPLOYERS | Callers.READ
_CA: Final[Mapping[str, AccessRule]] = {
    # Managers forward these calls on behalf of others.
    "GetRootCertificate": _read(Callers.ANONYMOUS | Callers.AUTHENTICATED),
    "IssueNodeCertificate": _write(Callers.ANONYMOUS | Callers.NODES),
    "IssueUserCertificate": _write(Callers.ADMINS),
    "ListUsers": _read(Callers.ADMINS),
    "RemoveUser": _write(Callers.ADMINS),
    "IssueServerCertificate": _read(Callers.LOCAL),
    "PageAddress": _read(_PEOPLE),
    "IssueSignInCode": _write(
        _PEOPLE,
        variants=Variants(
            lambda request: "another user" if request.user else "the caller",
            {"the caller": _PEOPLE, "another user": Callers.ADMINS},
        ),
    ),
    # The handlers also keep a user to that user's own sessions.
    "SignIn": _write(_PEOPLE),
    "CheckSessions": _read(_PEOPLE),
    "SignOut": _write(_PEOPLE),
    "JoinTokens": _write(Callers.ADMINS),
    "RotateRoot": _write(Callers.ADMINS),
    "RootStatus": _read(),
}
_DISPATCHER: Final[Mapping[str, AccessRule]] = {"Attach": _read(Callers.NODES | Callers.LOCAL)}
_RELAY: Final[Mapping[str, AccessRule]] = {
    "Open": _read(Callers.NODES | Callers.LOCAL),
    # The handler also checks that the node needs the image.
    "FetchImage": _read(Callers.NODES | Callers.LOCAL),
    "WantedImages": _read(Callers.NODES | Callers.LOCAL),
    # The handler also checks that the node is a manager or is running a build for a client.
    "BuildLogin": _read(Callers.NODES | Callers.LOCAL),
    "ReportNodeRefusal": _read(Callers.NODES | Callers.LOCAL),  # the handler writes the audit record
}
_RAFT: Final[Mapping[str, AccessRule]] = {
    "Stream": _read(Callers.MANAGER),
    "Snapshot": _read(Callers.MANAGER),
    "Join": _write(Callers.MANAGER),
    "Probe": _read(Callers.MANAGER),
    # Audited, because it hands out the sealing key. The handler also checks the node's desired role.
    "GetDatastore": _write(Callers.MANAGER),
}
_MIGRATION: Final[Mapping[str, AccessRule]] = {
    "Step": _write(Callers.MANAGER, is_write=lambda request: request.WhichOneof("step") in ("stage", "configure")),
}
#: The daemon listens on a Unix socket only. Users reach it through the gateway (`act_as`).
_DAEMON: Final[Mapping[str, AccessRule]] = {
    "NodeInfo": _read(Callers.READERS & ~Callers.MANAGER),
    "ContainerEvents": _read(Callers.READERS & ~Callers.MANAGER),
    "InitCluster": _write(Callers.ADMINS),
    "JoinCluster": _write(Callers.ADMINS),
    "LeaveCluster": _write(Callers.ADMINS),
    "UnlockCluster": _write(Callers.ADMINS),
    "RecoverCluster": _write(Callers.ADMINS),
    "RestoreCluster": _write(Callers.LOCAL),
    "Shutdown": _write(Callers.LOCAL),
}
_HEALTH: Final[Mapping[str, AccessRule]] = {
    "Check": _read(Callers.AUTHENTICATED),
    "List": _read(Callers.AUTHENTICATED),
    "Watch": _read(Callers.AUTHENTICATED),
}

RULES: Final[Mapping[str, AccessRule]] = {
    f"/{service}/{method}": rule
    for service, methods in {
        "orch.v1.Control": _CONTROL,
        "orch.v1.CA": _CA,
        "orch.v1.Dispatcher": _DISPATCHER,
        "orch.v1.Relay": _RELAY,
        "orch.v1.Raft": _RAFT,
        "orch.v1.Migration": _MIGRATION,
        "orch.v1.Daemon": _DAEMON,
        "grpc.health.v1.Health": _HEALTH,
    }.items()
    for method, rule in methods.items()
}


def describe_allowed_callers(callers: Callers) -> str:
    """Lists the given callers in words, for error messages."""
    names = {
        Callers.ADMIN: "users with the admin role",
        Callers.DEPLOY: "users with the deploy role",
        Callers.READ: "users with the read role",
        Callers.MANAGER: "managers",
        Callers.WORKER: "workers",
        Callers.LOCAL: "root on a manager's host",
        Callers.ANONYMOUS: "joining nodes",
    }
    return ", ".join(word for flag, word in names.items() if flag in callers) or "nobody"
