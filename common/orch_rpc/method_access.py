"""The access table, with one row of rules for each RPC method.

A row says who may call the method, which manager serves it, whether it is retried, and how it is audited. A method
without a row is denied, and every option that a row leaves out has the cautious value.

Clients read this table too, so it must not import the certificate library or any server code.
"""

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from enum import Enum, auto
from functools import partial
from typing import Any, Final

from orch_model.nodes import READ_ONLY_CALLS
from orch_rpc import audit_wording, caller_categories
from orch_rpc.caller_categories import Callers, Variants


class ServedBy(Enum):
    """Which server handles a method. A follower forwards the call to the leader unless the value is `HERE`."""

    #: The server that receives the call. A read barrier makes a follower's reads as current as the leader's.
    HERE = auto()
    #: The leader, from its store. If the call has written nothing, the leader confirms that it still leads before it
    #: responds.
    LEADER = auto()
    #: The leader, but the response comes from elsewhere, such as the nodes or Raft's membership. So the leader need not
    #: confirm its leadership.
    VIA_LEADER = auto()


class Scope(Enum):
    """How a method restricts the members of a team to their team's objects."""

    #: Team members cannot call the method.
    DENIED = auto()
    #: `TeamScope` checks the objects that the request names.
    CHECKED = auto()
    #: The handler itself filters out the objects that the caller may not see.
    FILTERED = auto()
    #: The method touches no object that belongs to a stack.
    UNOWNED = auto()


@dataclass(frozen=True, slots=True)
class Method:
    """One row of the access table: who may call an RPC method, and how it is served, retried and audited."""

    #: The gRPC service and method, for example "Control/Get". The package is included only for a service that is not
    #: orch's own.
    name: str
    #: Who may call the method.
    callers: Callers
    #: How the audit log describes a call: a template (see `audit_wording.from_template`), or a function of the request.
    action: str | audit_wording.Describer
    served_by: ServedBy
    scope: Scope = Scope.DENIED
    _: KW_ONLY
    #: Whether the method changes state. If so, every call is audited, and a follower never retries a call that may have
    #: reached the leader.
    writes: bool
    #: If set, decides from the request whether a call is audited, in place of `writes`.
    is_write: Callable[[Any], bool] | None = None
    #: Further restrictions on callers that depend on the content of the request.
    variants: Variants | None = None
    #: Whether a client retries the call if it loses the connection to its manager. This does not apply to streams.
    retried: bool = False
    #: Whether team members may call the method on a worker's daemon. This is safe if the daemon's own handler finds
    #: only the team's objects, so that no manager has to check the request.
    teams_on_worker: bool = False
    #: Whether a manager serves the method while its store is still empty. These are the calls through which the manager
    #: receives the state, or reports that it has none.
    without_state: bool = False
    #: Whether nodes call the method on long-lived connections. Such a connection keeps the certificate that it was
    #: opened with, so `ServerPolicy.admit_certificate` is skipped.
    long_lived: bool = False
    #: Whether the leader that took the call still answers it after another manager has become the leader. If so, a
    #: forwarding follower keeps waiting for the answer.
    outlasts_leadership: bool = False

    @property
    def path(self) -> str:
        """The gRPC path, such as "/orch.v1.Control/Get"."""
        return f"/{self.name}" if "." in self.name else f"/orch.v1.{self.name}"

    def describe(
        self, request: Any, find: audit_wording.Finder = audit_wording.find_nothing
    ) -> audit_wording.AuditAction:
        """Returns the audit log's description of a call, given its request or the first message of its stream."""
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
    _read(
        "Control/GetStackSource",
        Callers.READERS,
        "read the source of [stack {0.name}]",
        _HERE,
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
    _read(
        "Control/PlanOperation",
        Callers.TEAM_MEMBERS,
        audit_wording.plan_operation,
        _LEADER,
        Scope.CHECKED,
        retried=True,
    ),
    _read("Control/ListOperations", Callers.READERS, "list the operations", _HERE, Scope.FILTERED, retried=True),
    _read("Control/FollowOperation", Callers.READERS, "follow [operation {0.id}]", _VIA_LEADER, Scope.FILTERED),
    _write("Control/CancelOperation", Callers.TEAM_MEMBERS, "cancel [operation {0.id}]", _LEADER, Scope.FILTERED),
    _write("Control/SetTeam", Callers.ADMINS, audit_wording.set_team, _LEADER),
    _read("Control/ListTeams", Callers.READERS, "list the teams", _HERE, Scope.FILTERED, retried=True),
    _write("Control/RemoveTeam", Callers.ADMINS, "remove [team {0.name}]", _LEADER),
    _write("Control/SetDnsZone", Callers.ADMINS, "set the DNS provider of [zone {0.name}]", _LEADER),
    _read("Control/ListDnsZones", Callers.ADMINS, "list the DNS zones", _HERE, retried=True),
    _write("Control/RemoveDnsZone", Callers.ADMINS, "remove [zone {0.name}]", _LEADER),
    _write("Control/SetExternalAccount", Callers.ADMINS, "set the external account at the CA", _LEADER),
    _read("Control/Watch", Callers.READERS, "watch for changes", _HERE, Scope.FILTERED, teams_on_worker=True),
    _read("Control/WatchServiceStatus", Callers.READERS, "wait for services", _HERE, Scope.FILTERED),
    _read("Control/Events", Callers.READERS, "read the events", _HERE, Scope.FILTERED),
    _read("Control/ObjectEvents", Callers.READERS, "read the events", _HERE, Scope.FILTERED),
    _read("Control/AuditLog", Callers.ADMINS, "read the audit log", _HERE, retried=True),
    # Listed as a read, because the handler writes the audit entry itself.
    _read(
        "Control/ReportRefusal",
        Callers.PEOPLE,
        audit_wording.report_refusal,
        _HERE,
        Scope.UNOWNED,
        teams_on_worker=True,
    ),
    # The handler fetches the leader's view itself, and falls back to this manager's view.
    _read(
        "Control/ClusterInfo",
        Callers.READERS,
        "show the cluster's status",
        _HERE,
        Scope.UNOWNED,
        retried=True,
        without_state=True,
    ),
    _read(
        "Control/ClusterStatus",
        Callers.READERS,
        "show the status",
        _HERE,
        Scope.FILTERED,
        retried=True,
        without_state=True,
    ),
    # Backup and GetUnlockKey change nothing, but they are listed as writes so that they are audited: both return keys.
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
    # Audited only if the request asks for the recovery key.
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
    # These five methods need the leader's sessions with the agents, and some of them remove images or volumes.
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
    # Not forwarded, because the caller wants to know whether it reaches this very manager.
    _read("CA/PrepareJoin", Callers.ANONYMOUS, "prepare to join with a token", _HERE),
    _write(
        "CA/IssueNodeCertificate",
        Callers.ANONYMOUS | Callers.NODES,
        audit_wording.node_certificate,
        _LEADER,
    ),
    _write("CA/IssueUserCertificate", Callers.ADMINS, audit_wording.add_user, _LEADER),
    _read("CA/ListUsers", Callers.ADMINS, "list the users", _LEADER, retried=True),
    _write("CA/RemoveUser", Callers.ADMINS, "remove [user {0.user}]", _LEADER),
    # Only for local callers, because the response contains a private key, which must not leave the host.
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
    # The handlers of these three methods also restrict each user to their own sessions.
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
    # Listed as a read, because the handler writes the audit entry itself.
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
    # Audited, because it returns the datastore's encryption key. The handler also checks the node's desired role. The
    # call is not forwarded, so that the key goes only to the manager whose own certificate asks for it.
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
    _write("Daemon/SetAddress", Callers.LOCAL, "change this node's address", _HERE),
    _write("Daemon/LeaveCluster", Callers.ADMINS, "leave the cluster", _HERE),
    _write("Daemon/UnlockCluster", Callers.ADMINS, "unlock this manager", _HERE),
    _write("Daemon/RecoverCluster", Callers.ADMINS, "recover the cluster", _HERE),
    _read("Daemon/CheckRestore", Callers.LOCAL, "check that this node can restore the cluster", _HERE),
    _write("Daemon/RestoreCluster", Callers.LOCAL, "restore the cluster from a backup", _HERE),
    _write("Daemon/RestoreFromTarget", Callers.LOCAL, "restore the cluster from a backup target", _HERE),
    _write(
        "Daemon/HostFirewall",
        Callers.ADMINS,
        "configure this host's firewall",
        _HERE,
        is_write=lambda request: bool(request.open or request.remove),
    ),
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
#: The rows of the access table, by gRPC path.
METHODS: Final[Mapping[str, Method]] = {method.path: method for method in _ROWS}
_BY_NAME: Final = {method.name: method for method in _ROWS}


def method_at(path: str) -> Method:
    """Returns the access rules for a gRPC path. An unlisted method gets rules that deny every caller."""
    return METHODS.get(path) or _unlisted(path.removeprefix("/").removeprefix("orch.v1."))


def method_named(name: str) -> Method:
    """Returns the access rules for a method name such as "Control/Get". An unlisted method denies every caller."""
    return _BY_NAME.get(name) or _unlisted(name)


def cannot(name: str, request: Any, find: audit_wording.Finder = audit_wording.find_nothing) -> str:
    """Returns the first part of the error message for a denied request, such as "cannot remove stack shop".

    `name` is the method's name. Pass `find` only if the caller may know the names of the objects that the request
    refers to.
    """
    return f"cannot {method_named(name).describe(request, find).text}"


def _unlisted(name: str) -> Method:
    return _read(name, Callers.NOBODY, f"call {name}", _HERE)
