"""Turns API requests into readable descriptions for the audit log, such as "drain node-2".

Most functions here are a `Describer` for one method, and `method_access.py` assigns them to the methods. A description
quotes only names and counts, because commands, paths in containers, labels and other values may contain secrets.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Final

from orch_model.enums import enum_word
from orch_model.services.update_verbs import UpdateVerb
from orch_model.templates.placeholders import slot_name
from orch_proto import ca_pb2 as ca
from orch_proto import control_pb2 as control
from orch_proto import specs_pb2 as specs
from orch_proto import types_pb2 as types
from orch_proto.backups_pb2 import BackupSelection, GetBackupTargetRequest, SetBackupTargetRequest
from orch_proto.objects_pb2 import Cluster, Node, Service, Stack, Task


@dataclass(frozen=True, slots=True)
class AuditAction:
    """The audit log's description of what a caller did or tried to do, and to which object."""

    #: The action in words, for example "scale shop_web to 3".
    text: str
    #: The kind and name of the object, such as "service shop_web".
    subject: str = ""
    #: The object's ID, if it existed.
    object_id: str = ""


#: A function that looks up a stored object by its kind and a reference (a name or ID), and returns it or None.
type Finder = Callable[[types.ObjectKind.ValueType, str], Any]
#: A function that turns a request, or the first message of a stream, into an `AuditAction`. The table in
#: `method_access.py` names one for each method.
type Describer = Callable[[Any, Finder], AuditAction]

#: The maximum number of services or volumes that the description of one request lists by name.
_MOST_NAMES: Final = 10
_AVAILABILITY_VERBS: Final = {
    specs.NODE_AVAILABILITY_ACTIVE: "activate",
    specs.NODE_AVAILABILITY_PAUSE: "pause",
    specs.NODE_AVAILABILITY_DRAIN: "drain",
}
_UPDATE_VERBS: Final = {
    UpdateVerb.RUN: "run",
    UpdateVerb.PROMOTE: "promote the canary of",
    UpdateVerb.PAUSE: "pause the update of",
    UpdateVerb.RESUME: "resume the update of",
    UpdateVerb.RESTART: "restart",
    UpdateVerb.ROLLBACK: "roll back",
    UpdateVerb.UPDATE: "update",
}
_ROLE_VERBS: Final = {specs.NODE_ROLE_MANAGER: "promote", specs.NODE_ROLE_WORKER: "demote"}
_CONTAINER_VERBS: Final = {types.TASK_STATE_RUNNING: "start", types.TASK_STATE_SHUTDOWN: "stop"}
_SETTINGS: Final = {
    "annotations": "name or labels",
    "dispatcher": "heartbeat period",
    "ca": "certificate lifetime",
    "orchestration": "task history",
}
_UNLOCK_KEY_ACTIONS: Final = {
    control.UNLOCK_KEY_ACTION_LOCK: "turn autolock on",
    control.UNLOCK_KEY_ACTION_ROTATE: "rotate the unlock key",
    control.UNLOCK_KEY_ACTION_DISABLE: "turn autolock off",
}
_TASK_CALLS: Final = {
    "exec": "run a command in",
    "attach": "attach to",
    "copy_in": "copy files to",
    "copy_out": "copy files from",
    "export": "export the files of",
    "path_stat": "examine a path in",
    "changes": "list the changed files of",
    "processes": "list the processes of",
    "logs": "read the logs of",
}
#: The description of each kind of call to a node, as a template in which {0} is the call's message.
_NODE_CALLS: Final = {
    "disk_usage": "show the disk usage",
    "image_build": "build image {0.name}",
    "image_fetch": "fetch image {0.reference}",
    "image_import": "import image {0.reference}",
    "image_inspect": "inspect image {0.reference}",
    "image_list": "list images",
    "image_load": "load images",
    "image_prune": "prune images",
    "image_pull": "pull image {0.reference}",
    "image_push": "push image {0.reference}",
    "image_remove": "remove image {0.reference}",
    "image_resolve": "look up image {0.reference}",
    "image_save": "save images",
    "image_tag": "tag image {0.source} as {0.target}",
    "image_transfers": "list image transfers",
    "network_examine": "examine the network",
    "ports_probe": "probe ports",
    "ports_try": "test ports",
    "task_examine": "examine a task",
    "routes_served": "check routes",
    "registry_check": "check a registry login",
    "task_stats": "show task statistics",
    "usage": "show the history of usage",
    "volume_create": "create volume {0.name}",
    "volume_list": "list volumes",
    "volume_prune": "prune volumes",
    "volume_remove": "remove volume {0.name}",
    "volume_mark_stale": "mark volume {0.name} as stale",
}


def find_nothing(_kind: types.ObjectKind.ValueType, _reference: str) -> None:
    """Always returns None. This is the `Finder` for a server that stores no objects."""


def kind_name(kind: types.ObjectKind.ValueType) -> str:
    """Returns the word for a kind of object, such as "service", or "kind N" if this version does not know it."""
    return enum_word(types.ObjectKind, kind) if kind in types.ObjectKind.values() else f"kind {kind}"


def transfer_name(transfer: control.VolumeTransfer) -> str:
    """Returns the word for a volume transfer's kind, such as "move", or "transfer" if it is unset or unknown."""
    kinds = control.VolumeTransfer.Kind
    return enum_word(kinds, transfer.kind) if transfer.kind and transfer.kind in kinds.values() else "transfer"


def transfer_verb(transfer: control.VolumeTransfer) -> str:
    """Returns the verb for a volume transfer's kind, such as "move" or "fail over"."""
    return "fail over" if transfer.kind == transfer.KIND_FAILOVER else transfer_name(transfer)


def node_action(text: str, node: Node) -> AuditAction:
    """Returns the audit action for an operation on a node. The node's name replaces ``{}`` in `text`."""
    name = _name(node) or node.id
    return AuditAction(text.format(name), f"node {name}", node.id)


def task_action(start: control.ExecStart, task: Task | None = None, hostname: str = "") -> AuditAction:
    """Returns the audit action for an exec, attach, copy or similar call to a task's container.

    If the task has been looked up, the action names `task` and the `hostname` of its node. Otherwise it names the
    target as the caller wrote it.
    """
    call = start.task_call
    kind = call.WhichOneof("call") or "exec"
    verb = _TASK_CALLS.get(kind, kind.replace("_", " "))
    if kind == "pause" and not call.pause.paused:
        verb = "unpause"
    elif kind == "kill" and call.kill.stop:
        verb = "stop"
    elif kind == "port_forward":
        port = call.port_forward.port
        verb = f"connect to port {port} of" if port else "start forwarding ports to"
    elif kind == "image_commit":
        verb = f"commit {call.image_commit.reference or 'an image'} from"
    if task is None:
        return AuditAction(f"{verb} {start.target}", f"task {start.target}")
    return AuditAction(f"{verb} {slot_name(task)} on {hostname}", f"task {slot_name(task)}", task.id)


def node_call_action(call: Any, hostname: str, node_id: str = "") -> AuditAction:
    """Returns the audit action for a `NodeCall`, or a `RelayCall` about images, that is sent to `hostname`."""
    kind = call.WhichOneof("call")
    text = _NODE_CALLS[kind].format(getattr(call, kind)) if kind in _NODE_CALLS else "send a request"
    if kind == "image_build" and (pushed := [*call.image_build.pushes, *call.image_build.caches]):
        text = f"{text.strip()} and push {', '.join(pushed)}"
    return AuditAction(f"{text.strip()} on {hostname}", f"node {hostname}" if node_id else "", node_id)


def from_template(template: str, request: Any) -> AuditAction:
    """Returns an audit action by filling in a template such as "remove [stack {0.name}]" from the request.

    The part in square brackets becomes the action's subject, and the brackets are dropped from the text.
    """
    subject = template.partition("[")[2].partition("]")[0]
    text = template.replace("[", "").replace("]", "")
    return AuditAction(text.format(request).strip(), subject.format(request).strip())


def _name(item: Any) -> str:
    if isinstance(item, Task):
        return slot_name(item)
    if isinstance(item, Node):
        return item.spec.annotations.name or item.description.hostname
    return str((item if isinstance(item, Stack) else item.spec).annotations.name)


def _on_object(verb: str, kind: types.ObjectKind.ValueType, reference: str, item: Any) -> AuditAction:
    is_container = isinstance(item, Service) and item.spec.task.HasField("standalone")
    noun = "container" if is_container else kind_name(kind)
    name = reference if item is None else _name(item)
    subject = f"{noun} {name}".strip()
    return AuditAction(f"{verb} {subject}", subject, "" if item is None else item.id)


def get(request: control.GetRequest, find: Finder) -> AuditAction:
    """Describes a request to read one object for the audit log, such as "inspect service web"."""
    return _on_object("inspect", request.kind, request.reference, find(request.kind, request.reference))


def create(request: control.CreateRequest, _find: Finder) -> AuditAction:
    """Describes a request to create an object for the audit log, such as "create network backend"."""
    kind = request.spec.WhichOneof("spec")
    if kind is None:
        return AuditAction("create an object")
    noun = "container" if request.spec.service.task.HasField("standalone") else kind
    subject = f"{noun} {getattr(request.spec, kind).annotations.name}"
    return AuditAction(f"create {subject}", subject)


def remove(request: control.RemoveRequest, find: Finder) -> AuditAction:
    """Describes a request to remove an object for the audit log, such as "remove service web"."""
    verb = "remove the container of" if request.container_only else "remove"
    if request.volumes:
        verb += " the anonymous volumes and"
    if request.rejoin and request.kind == types.OBJECT_KIND_NODE:
        verb = "revoke the certificate and keep the place of"
    return _on_object(verb, request.kind, request.reference, find(request.kind, request.reference))


def apply(request: control.ApplyStackRequest, _find: Finder) -> AuditAction:
    """Describes a stack's deploy or rollback for the audit log, such as "deploy stack shop"."""
    subject = f"stack {request.spec.name}"
    number = request.rollback.to_release
    if not request.HasField("rollback"):
        return AuditAction(f"deploy {subject}", subject)
    if number:
        return AuditAction(f"roll back {subject} to release {number}", subject)
    return AuditAction(f"roll back {subject}", subject)


def update(request: control.UpdateRequest, find: Finder) -> AuditAction:
    """Describes an update request for the audit log by what it changes, such as "drain node-2"."""
    item = find(request.kind, request.id)
    verb = UpdateVerb.of(request)
    plain = _on_object(_UPDATE_VERBS[verb], request.kind, request.id, item)
    text = ""
    if isinstance(item, Node) and request.spec.HasField("node"):
        text = _node_change(item, request.spec.node)
    elif isinstance(item, Service) and request.spec.HasField("service") and verb is UpdateVerb.UPDATE:
        text = _service_change(item.spec, request.spec.service)
    elif isinstance(item, Cluster) and request.spec.HasField("cluster"):
        settings = _setting_names(_changed_fields(item.spec, request.spec.cluster))
        text = f"change the cluster's {settings}" if settings else "update the cluster"
    return AuditAction(text or plain.text, plain.subject, plain.object_id)


def _changed_fields(old: Any, new: Any) -> list[str]:
    return [field.name for field in old.DESCRIPTOR.fields if getattr(old, field.name) != getattr(new, field.name)]


def _setting_names(fields: list[str]) -> str:
    return ", ".join(_SETTINGS.get(field, field.replace("_", " ")) for field in fields)


def _node_change(node: Node, spec: specs.NodeSpec) -> str:
    changed = _changed_fields(node.spec, spec)
    verbs = []
    if "desired_role" in changed and spec.desired_role in _ROLE_VERBS:
        verbs.append(_ROLE_VERBS[spec.desired_role])
    if "availability" in changed:
        verbs.append(_AVAILABILITY_VERBS.get(spec.availability, "activate"))
    others = _setting_names([field for field in changed if field not in ("desired_role", "availability")])
    if others:
        verbs.append(f"change the {others} of")
    return f"{' and '.join(verbs)} {_name(node)}" if verbs else ""


def _service_change(old: specs.ServiceSpec, new: specs.ServiceSpec) -> str:
    changed = _changed_fields(old, new)
    name = old.annotations.name
    if "standalone_state" in changed and new.standalone_state in _CONTAINER_VERBS:
        return f"{_CONTAINER_VERBS[new.standalone_state]} container {name}"
    if new.annotations.name != name and old.task.HasField("standalone"):
        return f"rename container {name} to {new.annotations.name}"
    if changed == ["mode"] and new.mode.HasField("replicated"):
        return f"scale {name} to {new.mode.replicated.replicas}"
    return ""


def scale(request: control.ScaleServicesRequest, find: Finder) -> AuditAction:
    """Describes a request to scale services for the audit log, such as "scale shop_web to 3"."""
    scales = request.scales[:_MOST_NAMES]
    found = [find(types.OBJECT_KIND_SERVICE, each.service) for each in scales]
    names = [each.service if item is None else _name(item) for each, item in zip(scales, found, strict=True)]
    parts = [f"{name} to {each.replicas}" for name, each in zip(names, scales, strict=True)]
    if more := len(request.scales) - len(scales):
        parts.append(f"{more} more")
    object_id = found[0].id if len(found) == 1 and found[0] is not None else ""
    return AuditAction(
        f"scale {', '.join(parts) or 'services'}", ", ".join(f"service {name}" for name in names), object_id
    )


def stop_or_start_stack(request: control.SetStackStoppedRequest, _find: Finder) -> AuditAction:
    """Describes a request to stop or start a stack, or some of its services, for the audit log."""
    stack = f"stack {request.name}"
    names = request.services[:_MOST_NAMES]
    if more := len(request.services) - len(names):
        names.append(f"{more} more")
    target = f"{', '.join(names)} of {stack}" if names else stack
    return AuditAction(f"{'stop' if request.stop else 'start'} {target}", stack)


def rebalance(request: control.RebalanceRequest, _find: Finder) -> AuditAction:
    """Describes a request to rebalance services, or its dry run, for the audit log."""
    subject = ", ".join(request.targets[:_MOST_NAMES])
    action = AuditAction(f"rebalance {subject or 'all services'}", subject)
    return _planned(action) if request.dry_run else action


def set_team(request: control.SetTeamRequest, _find: Finder) -> AuditAction:
    """Describes a request to create or change a team for the audit log, listing the changed permissions."""
    old, new = request.previous, request.team
    subject = f"team {request.team.name}"
    changes = []
    for name in _changed_fields(old, new):
        if name in ("privileges", "domains", "networks", "constraints"):
            before = set(getattr(old, name))
            after = set(getattr(new, name))
            changes += [f"add {item}" for item in sorted(after - before)]
            changes += [f"remove {item}" for item in sorted(before - after)]
        elif name == "ports":
            changes.append("set its ports")
    # Presence is compared as well as the value, because a limit of 0 is not the same as no limit.
    if (old.HasField("tasks"), old.tasks) != (new.HasField("tasks"), new.tasks):
        changes.append("set its tasks")
    if (old.HasField("memory_bytes"), old.memory_bytes) != (new.HasField("memory_bytes"), new.memory_bytes):
        changes.append("set its memory")
    if request.adopt:
        changes.append("adopt existing objects")
    text = f"{'change' if old.name else 'create'} {subject}"
    return AuditAction(f"{text}: {', '.join(changes)}" if changes else text, subject)


def logs(request: control.LogsRequest, _find: Finder) -> AuditAction:
    """Describes a request to read logs for the audit log, such as "read the logs of stack shop"."""
    subject = f"stack {request.stack}" if request.stack else ", ".join(request.targets[:_MOST_NAMES])
    return AuditAction(f"read the logs of {subject or 'tasks'}", subject)


def _on_node(call: Any, reference: str, find: Finder, default: str) -> AuditAction:
    node = find(types.OBJECT_KIND_NODE, reference) if reference else None
    if node is None:
        return node_call_action(call, reference or default)
    return node_call_action(call, _name(node), node.id)


def transfer_volume(request: control.TransferVolumeRequest, _find: Finder) -> AuditAction:
    """Describes an export, import, move, restore or failover of volumes for the audit log."""
    start = request.start
    if start.kind == start.KIND_EVACUATE:
        return AuditAction(f"move the volumes of {start.source}", f"node {start.source}")
    subject = f"volume {start.name}".strip()
    text = f"{transfer_verb(start)} {subject}"
    if start.snapshot_id:
        text += f" to snapshot {start.snapshot_id}"
    if start.new_name:
        text += f" as {start.new_name}"
    if start.source:
        text += f" from {start.source}"
    if start.target:
        text += f" to {start.target}"
    if start.force:
        text += " by force"
    return AuditAction(text, subject)


def on_named_node(text: str) -> Describer:
    """Returns a `Describer` for requests that name a node in `node_id`. Its name replaces ``{}`` in `text`."""

    def describer(request: Any, find: Finder) -> AuditAction:
        return node_action(text, find(types.OBJECT_KIND_NODE, request.node_id) or Node(id=request.node_id))

    return describer


def add_user(request: ca.IssueUserCertificateRequest, _find: Finder) -> AuditAction:
    """Describes a request for a user's certificate for the audit log, with the user's role and team."""
    role = enum_word(ca.UserRole, request.role) if request.role in ca.UserRole.values() else "unknown"
    scope = f" in team {request.team}" if request.team else ""
    return AuditAction(f"add user {request.user} with the role {role}{scope}", f"user {request.user}")


def join_tokens(request: ca.JoinTokensRequest, _find: Finder) -> AuditAction:
    """Describes a request to show or rotate the join tokens for the audit log."""
    rotated = " and ".join(role for role in ("worker", "manager") if getattr(request, f"rotate_{role}"))
    return AuditAction(f"rotate the {rotated} join token" if rotated else "show the join tokens")


def _planned(action: AuditAction) -> AuditAction:
    return AuditAction(f"plan to {action.text}", action.subject, action.object_id)


def migrate(request: control.MigrateRequest, _find: Finder) -> AuditAction:
    """Describes a migration to another datastore for the audit log, naming the new datastore's endpoints."""
    # strips any user and password
    endpoints = ",".join(each.rpartition("@")[2] for each in request.datastore.endpoints)
    return AuditAction(f"migrate the state to {endpoints or 'the embedded datastore'}")


def remove_login(request: control.RemoveLoginRequest, _find: Finder) -> AuditAction:
    """Describes the removal of a stored registry login for the audit log, naming its registry and owner."""
    kind = request.WhichOneof("owner")
    subject = f"registry {request.registry}"
    owner = f"{kind} {getattr(request, kind)}" if kind else "the cluster"
    return AuditAction(f"remove the login of {owner} for {subject}", subject)


def on_receiver(verb: str, unnamed: str) -> Describer:
    """Returns a `Describer` for requests about a notification receiver.

    The description is `verb` followed by the receiver's name, or by `unnamed` if the request has no name that is safe
    to log.
    """

    def describer(request: Any, _find: Finder) -> AuditAction:
        # Users may give the receiver's URL instead of its name, and the URL is a secret.
        is_name = request.name and "/" not in request.name
        subject = f"notification receiver {request.name}" if is_name else ""
        return AuditAction(f"{verb} {subject or unnamed}", subject)

    return describer


def set_backup_target(request: SetBackupTargetRequest, _find: Finder) -> AuditAction:
    """Describes a request to set or remove the backup target for the audit log.

    The target's URL is left out, because a URL that is about to be refused may contain a password.
    """
    return AuditAction("set the backup target" if request.HasField("target") else "remove the backup target")


def get_backup_target(request: GetBackupTargetRequest, _find: Finder) -> AuditAction:
    """Describes a request to show the backup target or its recovery key for the audit log."""
    return AuditAction("show the recovery key" if request.with_key else "show the backup target")


def on_backups(verb: str) -> Describer:
    """Returns a `Describer` for requests to back up or check volumes: `verb`, followed by the volumes' names."""

    def describer(request: BackupSelection, _find: Finder) -> AuditAction:
        subject = ", ".join(f"volume {name}" for name in request.volumes[:_MOST_NAMES])
        return AuditAction(f"{verb} {subject or 'everything'}", subject)

    return describer


def list_objects(request: control.ListRequest, _find: Finder) -> AuditAction:
    """Describes a request to list objects for the audit log, such as "list services"."""
    return AuditAction(f"list {kind_name(request.kind) if request.kind else 'object'}s")


def plan_scale(request: control.ScaleServicesRequest, find: Finder) -> AuditAction:
    """Describes a dry run of scaling for the audit log, such as "plan to scale shop_web to 3"."""
    return _planned(scale(request, find))


def plan_update(request: control.UpdateRequest, find: Finder) -> AuditAction:
    """Describes a dry run of an update for the audit log, such as "plan to drain node-2"."""
    return _planned(update(request, find))


def plan_stop_or_start(request: control.SetStackStoppedRequest, find: Finder) -> AuditAction:
    """Describes a dry run of stopping or starting a stack for the audit log, such as "plan to stop stack shop"."""
    return _planned(stop_or_start_stack(request, find))


def plan_removal(request: control.RemoveRequest, find: Finder) -> AuditAction:
    """Describes a dry run of a removal for the audit log, such as "plan to remove service web"."""
    return _planned(remove(request, find))


def plan_operation(request: control.TransferVolumeRequest, find: Finder) -> AuditAction:
    """Describes a dry run of a volume transfer for the audit log, such as "plan to restore volume data"."""
    return _planned(transfer_volume(request, find))


def report_refusal(request: control.ReportRefusalRequest, _find: Finder) -> AuditAction:
    """Describes a refusal that a client reports to the audit log, using the text that the client sent."""
    return AuditAction(request.action or "report a refusal")


def unlock_key(request: control.UnlockKeyRequest, _find: Finder) -> AuditAction:
    """Describes a request to turn autolock on or off, or to rotate the unlock key, for the audit log."""
    return AuditAction(_UNLOCK_KEY_ACTIONS.get(request.action, "change autolock"))


def call_nodes(request: control.CallNodesRequest, find: Finder) -> AuditAction:
    """Describes a `NodeCall` to one node or all nodes for the audit log, such as "list images on node-2"."""
    return _on_node(request.call, request.node, find, "all nodes")


def enter_task(request: control.ExecRequest, _find: Finder) -> AuditAction:
    """Describes an exec, attach, copy or similar call for the audit log, before its task has been looked up."""
    return task_action(request.start)


def send_to_node(request: control.SendToNodeRequest, find: Finder) -> AuditAction:
    """Describes a streamed image operation for the audit log, such as "pull image nginx on node-2"."""
    return _on_node(request.start.call, request.start.node, find, "this node")


def node_certificate(request: ca.IssueNodeCertificateRequest, _find: Finder) -> AuditAction:
    """Describes a node's request for a certificate for the audit log: a join if it has a token, else a renewal."""
    return AuditAction(
        f"join {request.hostname or 'a node'} with a token" if request.token else "renew a node's certificate"
    )


def sign_in_code(request: ca.IssueSignInCodeRequest, _find: Finder) -> AuditAction:
    """Describes a request for a code to sign in to the web UI for the audit log."""
    return AuditAction(f"get a sign-in code for {request.user or 'the web UI'}")
