"""The categories of callers, and which categories may send each kind of request.

`method_access.py` assigns these to the gRPC methods.

    LOCAL      root or the orch group, over a manager's Unix socket
    MANAGER    a manager certificate
    WORKER     a worker certificate, valid only for its own node (`Call.require_node`)
    ADMIN      a user certificate with the admin role
    READ       a user certificate with the read role
    DEPLOY     a member of a team; each request must also pass `ServerPolicy.check_scope`
    ANONYMOUS  TLS without a client certificate, used by joining nodes

A forwarded call is authorised as its original caller.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from enum import Flag, auto
from typing import Any, Final

from orch_model.nodes import FILE_CALLS
from orch_proto import control_pb2 as control
from orch_rpc.audit_wording import kind_name, transfer_name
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
    TEAM_MEMBERS = LOCAL | DEPLOY | ADMIN
    ADMINS = LOCAL | ADMIN
    PEOPLE = LOCAL | READ | DEPLOY | ADMIN
    NODES = MANAGER | WORKER
    AGENTS = LOCAL | MANAGER | WORKER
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
    """Returns whether the caller is a user with the admin role, or uses the manager's Unix socket."""
    return bool(category_of(caller) & Callers.ADMINS)


def is_reader(caller: Caller) -> bool:
    """Returns whether the caller may at most look at stacks, and so can neither deploy them nor enter their tasks."""
    return not category_of(caller) & Callers.TEAM_MEMBERS


@dataclass(frozen=True, slots=True)
class Variants:
    """Says who may send each kind of request, for a gRPC method that carries several kinds.

    For example, team members may update a service, but only administrators may update a node. A kind that is not listed
    is denied.
    """

    #: Returns the kind of a request, or of one message of a stream.
    kind_of: Callable[[Any], str]
    #: The categories of callers that may send each kind of request.
    callers: Mapping[str, Callers]

    def __call__(self, request: Any) -> Callers:
        """Returns the categories of callers that may send this request."""
        return self.callers.get(self.kind_of(request), Callers.NOBODY)


# ---- request kinds ----------------------------------------------------------------

_OBJECT_KINDS: Final = {
    **dict.fromkeys(("service", "network", "secret", "config", "volume", "stack"), Callers.TEAM_MEMBERS),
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
    "image_resolve": Callers.TEAM_MEMBERS,
    "ports_probe": Callers.TEAM_MEMBERS,
    "volume_create": Callers.TEAM_MEMBERS,
    "volume_prune": Callers.TEAM_MEMBERS,
    "task_examine": Callers.NOBODY,  # only the leader sends it
    "volume_mark_stale": Callers.NOBODY,  # only the leader sends it
    "volume_remove": Callers.TEAM_MEMBERS,
    "network_examine": Callers.ADMINS,
    "ports_try": Callers.ADMINS,
}
#: The kind that is given to every message of a stream after its start message, such as input data.
_INPUT: Final = "input"
#: Who may make each kind of call to a task. These calls are accepted only through Exec, where the manager looks up the
#: task and fills in its ID.
_TASK_RELAYS: Final = dict.fromkeys(
    ("exec", "attach", *sorted(FILE_CALLS), "kill", "pause", "port_forward", "processes", _INPUT),
    Callers.TEAM_MEMBERS,
)
_NODE_RELAYS: Final = {
    "image_build": Callers.TEAM_MEMBERS,
    "image_fetch": Callers.TEAM_MEMBERS,
    "image_import": Callers.TEAM_MEMBERS,
    "image_load": Callers.TEAM_MEMBERS,
    "image_pull": Callers.TEAM_MEMBERS,
    "image_push": Callers.ADMINS,  # a push uses the cluster's or the node's registry credentials
    "image_save": Callers.ADMINS,
    "image_prune": Callers.ADMINS,
    "registry_check": Callers.TEAM_MEMBERS,
    _INPUT: Callers.TEAM_MEMBERS,
}
_VOLUME_TRANSFERS: Final = {
    **dict.fromkeys(("export", "import", "move", "restore", "failover", _INPUT), Callers.TEAM_MEMBERS),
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


CREATED_KINDS: Final = Variants(lambda request: request.spec.WhichOneof("spec") or "", _OBJECT_KINDS)
UPDATED_KINDS: Final = Variants(lambda request: kind_name(request.kind), _OBJECT_KINDS)
REMOVED_KINDS: Final = Variants(_removed_kind, {**_OBJECT_KINDS, "container": Callers.TEAM_MEMBERS})
NODE_CALLS: Final = Variants(lambda request: request.call.WhichOneof("call") or "", _NODE_CALLS)
TASK_RELAYS: Final = Variants(_task_relay, _TASK_RELAYS)
NODE_RELAYS: Final = Variants(_node_relay, _NODE_RELAYS)
VOLUME_TRANSFERS: Final = Variants(_volume_transfer, _VOLUME_TRANSFERS)
SIGN_IN_CODES: Final = Variants(
    lambda request: "another user" if request.user else "the caller",
    {"the caller": Callers.PEOPLE, "another user": Callers.ADMINS},
)


def describe_allowed_callers(callers: Callers) -> str:
    """Returns categories of callers in words, such as "managers, workers", for error messages."""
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
