"""One row for each RPC method: who may call it, who serves it, whether it is retried, and how it is audited.

A method without a row is denied, and every option that a row leaves out has the cautious value.
Clients read this table too, so it must not import the certificate library or any server code.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from functools import partial
from typing import Any, Final

from orch_model.nodes import READ_ONLY_CALLS
from orch_rpc import audit_wording, caller_categories
from orch_rpc.caller_categories import Callers, Variants


class ServedBy(Enum):
    """Who serves a method. A follower forwards all but the first kind."""

    #: The server that receives the call. A read barrier makes a follower's reads as current as the leader's.
    HERE = auto()
    #: The leader, from its store. If it has written nothing, it confirms its leadership before it responds.
    LEADER = auto()
    #: The leader, but the response comes from elsewhere, such as nodes or Raft's membership, and needs no confirmation.
    VIA_LEADER = auto()


class Scope(Enum):
    """How a manager keeps the members of a team to its objects."""

    #: They cannot call the method.
    DENIED = auto()
    #: `TeamScope` checks the objects that the request names.
    CHECKED = auto()
    #: The handler finds only the objects that they may see.
    FILTERED = auto()
    #: The method touches no object that belongs to a stack.
    UNOWNED = auto()


@dataclass(frozen=True, slots=True)
class Method:
    """The rules for one RPC method."""

    #: For example "Control/Get". Only a service that is not orch's own has its package in the name.
    name: str
    #: Who may call the method.
    callers: Callers
    #: The text for the audit log (see `audit_wording.from_template`), or a function that finds it.
    action: str | audit_wording.Describer
    served_by: ServedBy
    scope: Scope = Scope.DENIED
    _: KW_ONLY
    #: It changes state. Every call is audited, and a follower never repeats one that may have reached the leader.
    writes: bool
    #: Overrides `writes` for the audit log, based on the content of the request.
    is_write: Callable[[Any], bool] | None = None
    #: Further restrictions on callers that depend on the content of the request.
    variants: Variants | None = None
    #: A client repeats the call if it loses its manager. This does not apply to streams.
    retried: bool = False
    #: The daemon's own handler finds only a team's objects, so its members need no manager for the call.
    teams_on_worker: bool = False
    #: A manager with an empty store serves it. Through such calls it gets its state, or reports that it has none.
    without_state: bool = False
    #: Nodes call it on long-lived connections, which keep the certificate that they were opened with.
    long_lived: bool = False
    #: The manager that took the call answers it even after another has become the leader.
    outlasts_leadership: bool = False

    @property
    def path(self) -> str:
        """The gRPC path, such as "/orch.v1.Control/Get"."""
        return f"/{self.name}" if "." in self.name else f"/orch.v1.{self.name}"

    def describe(
        self, request: Any, find: audit_wording.Finder = audit_wording.find_nothing
    ) -> audit_wording.AuditAction:
        """Describes a call by its request, or by the first message of its stream."""
        if isinstance(self.action, str):
            return audit_wording.from_template(self.action, request)
        return self.action(request, find)


_read: Final = partial(Method, writes=False)
_write: Final = partial(Method, writes=True)
_HERE: Final = ServedBy.HERE
_LEADER: Final = ServedBy.LEADER
_VIA_LEADER: Final = ServedBy.VIA_LEADER

_ROWS: Final = (
    # ---- Control -------------------------------------------------------------------------------------
    _write("Control/ApplyStack", Callers.TEAM_MEMBERS, audit_wording.apply, _LEADER, Scope.CHECKED),
    _read("Control/PlanStack", Callers.READERS, "plan [stack {0.spec.name}]", _LEADER, Scope.CHECKED, retried=True),
    _read(
        "Control/DiffStack",
        Callers.READERS,
        "compare releases of [stack {0.name}]",
        _LEADER,
        Scope.CHECKED,
        retried=True,
    ),
    _write("Control/SetStackStopped", Callers.TEAM_MEMBERS, audit_wording.stop_or_start_stack, _LEADER, Scope.CHECKED),
    _write("Control/RemoveStack", Callers.TEAM_MEMBERS, "remove [stack {0.name}]", _LEADER, Scope.CHECKED),
    _read("Control/ListStackVolumes", Callers.ADMINS, "list the volumes of [stack {0.stack}]", _LEADER, retried=True),
    _write("Control/RemoveStackVolume", Callers.ADMINS, "remove [volume {0.volume}]", _LEADER),
    _read("Control/Get", Callers.READERS, audit_wording.get, _HERE, Scope.FILTERED, retried=True, teams_on_worker=True),
    _read(
        "Control/List",
        Callers.READERS,
        audit_wording.list_objects,
        _HERE,
        Scope.FILTERED,
        retried=True,
        teams_on_worker=True,
    ),
    _write(
        "Control/Create",
        Callers.TEAM_MEMBERS,
        audit_wording.create,
        _LEADER,
        Scope.CHECKED,
        variants=caller_categories.CREATED_KINDS,
    ),
    _write(
        "Control/Update",
        Callers.TEAM_MEMBERS,
        audit_wording.update,
        _LEADER,
        Scope.CHECKED,
        variants=caller_categories.UPDATED_KINDS,
    ),
    _write(
        "Control/Remove",
        Callers.TEAM_MEMBERS,
        audit_wording.remove,
        _LEADER,
        Scope.CHECKED,
        variants=caller_categories.REMOVED_KINDS,
    ),
    _write("Control/ScaleServices", Callers.TEAM_MEMBERS, audit_wording.scale, _LEADER, Scope.CHECKED),
    _write("Control/Rebalance", Callers.TEAM_MEMBERS, audit_wording.rebalance, _LEADER, Scope.FILTERED),
    _read("Control/PlanScale", Callers.TEAM_MEMBERS, audit_wording.plan_scale, _LEADER, Scope.CHECKED, retried=True),
    _read(
        "Control/PlanUpdate",
        Callers.TEAM_MEMBERS,
        audit_wording.plan_update,
        _LEADER,
        Scope.CHECKED,
        variants=caller_categories.UPDATED_KINDS,
        retried=True,
    ),
    _read(
        "Control/PlanSetStackStopped",
        Callers.TEAM_MEMBERS,
        audit_wording.plan_stop_or_start,
        _LEADER,
        Scope.CHECKED,
        retried=True,
    ),
    _read("Control/PlanNodeRemoval", Callers.ADMINS, audit_wording.plan_removal, _LEADER, retried=True),
    _read("Control/PlanRestore", Callers.TEAM_MEMBERS, audit_wording.plan_restore, _LEADER, Scope.CHECKED),
    _write("Control/SetTeam", Callers.ADMINS, audit_wording.set_team, _LEADER),
    _read("Control/ListTeams", Callers.READERS, "list the teams", _HERE, Scope.FILTERED, retried=True),
    _write("Control/RemoveTeam", Callers.ADMINS, "remove [team {0.name}]", _LEADER),
    _write("Control/SetDnsZone", Callers.ADMINS, "set the DNS provider of [zone {0.name}]", _LEADER),
    _read("Control/ListDnsZones", Callers.ADMINS, "list the DNS zones", _HERE, retried=True),
    _write("Control/RemoveDnsZone", Callers.ADMINS, "remove [zone {0.name}]", _LEADER),
    _write("Control/SetExternalAccount", Callers.ADMINS, "set the external account at the CA", _LEADER),
    _read("Control/Watch", Callers.READERS, "watch for changes", _HERE, Scope.FILTERED, teams_on_worker=True),
    _read("Control/Events", Callers.READERS, "read the events", _HERE, Scope.FILTERED),
    _read("Control/ObjectEvents", Callers.READERS, "read the events", _HERE, Scope.FILTERED),
    _read("Control/AuditLog", Callers.ADMINS, "read the audit log", _HERE, retried=True),
    # The handler writes the audit record.
    _read(
        "Control/ReportRefusal",
        Callers.PEOPLE,
        audit_wording.report_refusal,
        _HERE,
        Scope.UNOWNED,
        teams_on_worker=True,
    ),
    # Fetches the leader's view itself, and falls back to the local view.
    _read(
        "Control/ClusterInfo",
        Callers.READERS,
        "show the cluster's status",
        _HERE,
        Scope.UNOWNED,
        retried=True,
        without_state=True,
    ),
    # These two change nothing, but they hand out keys, so they are audited.
    _write("Control/Backup", Callers.ADMINS, "back up the cluster, keys and secrets included", _HERE),
    _write("Control/GetUnlockKey", Callers.ADMINS, "show the unlock key", _HERE, retried=True),
    _read("Control/WaitSealed", Callers.ADMINS, "wait for a change of the unlock key", _HERE, retried=True),
    _write("Control/UnlockKey", Callers.ADMINS, audit_wording.unlock_key, _LEADER),
    _write("Control/Migrate", Callers.ADMINS, audit_wording.migrate, _VIA_LEADER, outlasts_leadership=True),
    _write("Control/SetLogin", Callers.ADMINS, "store the cluster's login for [registry {0.login.registry}]", _LEADER),
    _read("Control/ListLogins", Callers.READERS, "list the registry logins", _HERE, Scope.FILTERED, retried=True),
    _write("Control/RemoveLogin", Callers.TEAM_MEMBERS, audit_wording.remove_login, _LEADER, Scope.CHECKED),
    _write(
        "Control/AddReceiver",
        Callers.ADMINS,
        audit_wording.on_receiver("add", "a notification receiver"),
        _LEADER,
    ),
    _read("Control/ListReceivers", Callers.ADMINS, "list the notification receivers", _LEADER, retried=True),
    _write(
        "Control/RemoveReceiver",
        Callers.ADMINS,
        audit_wording.on_receiver("remove", "a notification receiver"),
        _LEADER,
    ),
    _write(
        "Control/TestReceivers",
        Callers.ADMINS,
        audit_wording.on_receiver("test", "the notification receivers"),
        _VIA_LEADER,
    ),
    _write("Control/SetBackupTarget", Callers.ADMINS, audit_wording.set_backup_target, _LEADER),
    # Audited if it hands out the key.
    _write(
        "Control/GetBackupTarget",
        Callers.ADMINS,
        audit_wording.get_backup_target,
        _HERE,
        is_write=lambda request: request.with_key,
        retried=True,
    ),
    _read("Control/ListBackups", Callers.READERS, "list the backups", _LEADER, Scope.FILTERED, retried=True),
    _write("Control/RunBackups", Callers.TEAM_MEMBERS, audit_wording.on_backups("back up"), _VIA_LEADER, Scope.CHECKED),
    _write(
        "Control/CheckBackups",
        Callers.TEAM_MEMBERS,
        audit_wording.on_backups("check the backups of"),
        _VIA_LEADER,
        Scope.CHECKED,
    ),
    _write("Control/ResumeBackups", Callers.ADMINS, "resume backups and schedules", _LEADER),
    _read(
        "Control/ListTraffic", Callers.READERS, "show the requests of routes", _VIA_LEADER, Scope.FILTERED, retried=True
    ),
    # These five need the leader's agent sessions, and some of them remove images or volumes.
    _write(
        "Control/CallNodes",
        Callers.READERS,
        audit_wording.call_nodes,
        _VIA_LEADER,
        Scope.CHECKED,
        variants=caller_categories.NODE_CALLS,
        is_write=lambda request: request.call.WhichOneof("call") not in READ_ONLY_CALLS,
    ),
    _read("Control/Logs", Callers.READERS, audit_wording.logs, _VIA_LEADER, Scope.CHECKED, teams_on_worker=True),
    _write(
        "Control/Exec",
        Callers.TEAM_MEMBERS,
        audit_wording.enter_task,
        _VIA_LEADER,
        Scope.CHECKED,
        variants=caller_categories.TASK_RELAYS,
        teams_on_worker=True,
    ),
    _write(
        "Control/SendToNode",
        Callers.TEAM_MEMBERS,
        audit_wording.send_to_node,
        _VIA_LEADER,
        Scope.UNOWNED,
        variants=caller_categories.NODE_RELAYS,
    ),
    _write(
        "Control/TransferVolume",
        Callers.TEAM_MEMBERS,
        audit_wording.transfer_volume,
        _VIA_LEADER,
        Scope.CHECKED,
        variants=caller_categories.VOLUME_TRANSFERS,
    ),
    # ---- CA ------------------------------------------------------------------------------------------
    # Every manager has the root certificate, which a joining node verifies against its token.
    _read(
        "CA/GetRootCertificate",
        Callers.ANONYMOUS | Callers.AUTHENTICATED,
        "read the root certificate",
        _HERE,
        Scope.UNOWNED,
    ),
    _write(
        "CA/IssueNodeCertificate",
        Callers.ANONYMOUS | Callers.NODES,
        audit_wording.node_certificate,
        _LEADER,
    ),
    _write("CA/IssueUserCertificate", Callers.ADMINS, audit_wording.add_user, _LEADER),
    _read("CA/ListUsers", Callers.ADMINS, "list the users", _LEADER, retried=True),
    _write("CA/RemoveUser", Callers.ADMINS, "remove [user {0.user}]", _LEADER),
    # The response contains a private key, which must not leave the host.
    _read("CA/IssueServerCertificate", Callers.LOCAL, "issue a server certificate", _HERE),
    _read("CA/WebUiAddress", Callers.PEOPLE, "show the address of the web UI", _HERE, Scope.UNOWNED, retried=True),
    _write(
        "CA/IssueSignInCode",
        Callers.PEOPLE,
        audit_wording.sign_in_code,
        _LEADER,
        Scope.UNOWNED,
        variants=caller_categories.SIGN_IN_CODES,
    ),
    # The handlers of these three also keep a user to that user's own sessions.
    _write("CA/SignIn", Callers.PEOPLE, "sign in", _LEADER, Scope.UNOWNED),
    _read("CA/CheckSessions", Callers.PEOPLE, "check sessions of the web UI", _HERE, Scope.UNOWNED, retried=True),
    _write("CA/SignOut", Callers.PEOPLE, "sign out", _LEADER, Scope.UNOWNED),
    _write("CA/JoinTokens", Callers.ADMINS, audit_wording.join_tokens, _LEADER),
    _write("CA/RotateRoot", Callers.ADMINS, "rotate the root CA", _LEADER),
    _read("CA/RootStatus", Callers.READERS, "show the status of the root CA", _LEADER, Scope.UNOWNED, retried=True),
    # ---- Dispatcher ----------------------------------------------------------------------------------
    # Agents are redirected to the leader, because their streams must not pass through another manager.
    _read("Dispatcher/Attach", Callers.AGENTS, "connect as a node", _HERE),
    # ---- Relay ---------------------------------------------------------------------------------------
    _read("Relay/Open", Callers.AGENTS, "answer a relayed call", _HERE, long_lived=True),
    # The handler also checks that the node needs the image.
    _read("Relay/FetchImage", Callers.AGENTS, "fetch [image {0.reference}] from another node", _HERE, long_lived=True),
    _read("Relay/WantedImages", Callers.AGENTS, "list the images in use", _HERE, long_lived=True),
    # These two handlers also check that the node is a manager or is running a build for a client.
    _read("Relay/BuildLogin", Callers.AGENTS, "get the credentials for [image {0.reference}]", _HERE, long_lived=True),
    _read("Relay/BuildBase", Callers.AGENTS, "fetch [image {0.reference}] for a build", _HERE, long_lived=True),
    # The handler writes the audit record.
    _read("Relay/ReportNodeRefusal", Callers.AGENTS, "report a refusal", _HERE, long_lived=True),
    # The handler also checks that the node is shutting down.
    _write("Relay/HandOverVolumes", Callers.AGENTS, "send the last snapshots of a node", _HERE, long_lived=True),
    # ---- Raft ----------------------------------------------------------------------------------------
    _read("Raft/Stream", Callers.MANAGER, "exchange Raft messages", _HERE, without_state=True, long_lived=True),
    _read("Raft/Snapshot", Callers.MANAGER, "send a Raft snapshot", _HERE, without_state=True, long_lived=True),
    _write(
        "Raft/Join",
        Callers.MANAGER,
        audit_wording.on_named_node("add {} to the managers"),
        _VIA_LEADER,
    ),
    _read("Raft/Probe", Callers.MANAGER, "check a manager's member ID", _HERE, without_state=True),
    # Audited, because it hands out the encryption key. The handler also checks the node's desired role.
    # Not forwarded: the key goes only to the manager whose own certificate asks for it.
    _write("Raft/GetDatastore", Callers.MANAGER, "get access to the datastore", _HERE),
    # ---- Migration -----------------------------------------------------------------------------------
    _write(
        "Migration/Step",
        Callers.MANAGER,
        "take part in a migration",
        _HERE,
        is_write=lambda request: request.WhichOneof("step") in ("stage", "configure"),
    ),
    # ---- Daemon --------------------------------------------------------------------------------------
    # The daemon listens on a Unix socket only. Users reach it through the gateway (`act_as`).
    _read("Daemon/NodeInfo", Callers.PEOPLE, "show this node's status", _HERE, retried=True, teams_on_worker=True),
    _read("Daemon/ContainerEvents", Callers.PEOPLE, "read this node's events", _HERE, teams_on_worker=True),
    _write("Daemon/InitCluster", Callers.ADMINS, "create a cluster", _HERE),
    _write("Daemon/JoinCluster", Callers.ADMINS, "join the cluster at {0.remote_address}", _HERE),
    _write("Daemon/LeaveCluster", Callers.ADMINS, "leave the cluster", _HERE),
    _write("Daemon/UnlockCluster", Callers.ADMINS, "unlock this manager", _HERE),
    _write("Daemon/RecoverCluster", Callers.ADMINS, "recover the cluster", _HERE),
    _write("Daemon/RestoreCluster", Callers.LOCAL, "restore the cluster from a backup", _HERE),
    _write("Daemon/RestoreFromTarget", Callers.LOCAL, "restore the cluster from a backup target", _HERE),
    _write("Daemon/Shutdown", Callers.LOCAL, "shut down this node", _HERE),
    # ---- Health --------------------------------------------------------------------------------------
    _read(
        "grpc.health.v1.Health/Check",
        Callers.AUTHENTICATED,
        "check the server's health",
        _HERE,
        Scope.UNOWNED,
        without_state=True,
    ),
    _read(
        "grpc.health.v1.Health/List",
        Callers.AUTHENTICATED,
        "check the server's health",
        _HERE,
        Scope.UNOWNED,
        retried=True,
        without_state=True,
    ),
    _read(
        "grpc.health.v1.Health/Watch",
        Callers.AUTHENTICATED,
        "check the server's health",
        _HERE,
        Scope.UNOWNED,
        without_state=True,
    ),
)
#: By gRPC path.
METHODS: Final[Mapping[str, Method]] = {method.path: method for method in _ROWS}
_BY_NAME: Final = {method.name: method for method in _ROWS}


def method_at(path: str) -> Method:
    """Returns the row for a gRPC path, or one that denies everyone."""
    return METHODS.get(path) or _unlisted(path.removeprefix("/").removeprefix("orch.v1."))


def method_named(name: str) -> Method:
    """Returns the row for a name such as "Control/Get", or one that denies everyone."""
    return _BY_NAME.get(name) or _unlisted(name)


def cannot(name: str, request: Any, find: audit_wording.Finder = audit_wording.find_nothing) -> str:
    """Returns the first part of a denial, such as "cannot remove stack shop".

    Pass `find` only if the caller may know the names of the objects that the request refers to.
    """
    return f"cannot {method_named(name).describe(request, find).text}"


def _unlisted(name: str) -> Method:
    return _read(name, Callers.NOBODY, f"call {name}", _HERE)
