"""Filters cluster events, describes them in words, and builds the events that Docker's clients expect."""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final

from orch_model.enums import enum_word
from orch_model.labels import NAMESPACE_LABEL
from orch_model.reconcile_errors import RECONCILE_ERROR_ACTION, RECONCILE_ERROR_CLEARED_ACTION
from orch_model.request_limits.kinds import as_size
from orch_model.services.modes import is_standalone
from orch_proto import defaults
from orch_proto import types_pb2 as types
from orch_proto.control_pb2 import ClusterEvent, ObjectEvent
from orch_proto.objects_pb2 import Task

#: A callback for an event about a node's image or volume. It takes the action, the object's ID and Docker's attributes.
type StoreEventSink = Callable[[str, str, Mapping[str, str]], object]

#: The attribute of an event that holds the number of the stack's release. Events are stored with this key.
RELEASE_ATTRIBUTE: Final = "version"
#: The event action for a volume that has failed over to its standby.
FAILED_OVER: Final = "failed over"
#: The event action for a volume whose copy has become orphaned. Stored events have this older wording.
COPY_ORPHANED: Final = "left behind"

#: Docker's filters that select the events of one object by a prefix of its name or ID, each with orch's kind of object.
_OBJECT_FILTERS: Final = {
    "container": "task",
    "network": "network",
    "volume": "volume",
    "secret": "secret",
    "config": "config",
}
#: The filters for events, each with its valid values. A filter without values accepts any.
EVENT_FILTERS: Final[Mapping[str, Sequence[str]]] = {
    **dict.fromkeys(("event", "id", "label", "name", "node", "service", "stack", *_OBJECT_FILTERS), ()),
    "type": ("cluster", "node", "stack", "service", "task", *_OBJECT_FILTERS),
}

#: The exit codes of a process that a signal has killed. Signal N gives 128 + N, and Linux has 64 signals.
SIGNAL_EXIT_CODES: Final = range(129, 193)
#: The phrase for each action that does not read well directly after the object's name.
_PHRASES: Final = {
    "gap": "is incomplete",
    "leader": "became the leader",
    "joined": "joined the cluster",
    "promoted": "promoted to manager",
    "demoted": "demoted to worker",
    "reachable": "is reachable as a manager again",
    "unreachable": "is unreachable as a manager",
    "complete": "completed",
    "shutdown": "stopped",
    "idle": "is idle",
    "moving": "is being replaced",
    RECONCILE_ERROR_ACTION: "has a reconcile error",
    RECONCILE_ERROR_CLEARED_ACTION: "no longer has a reconcile error",
    "diverged": "was marked as diverged",
    COPY_ORPHANED: "was marked as orphaned",
    "backed up": "was backed up",
    "backup failed": "has a failed backup",
    "backups damaged": "has damaged backups",
    "backups repaired": "has sound backups again",
    "standby ready": "has a standby",
    "standby replaced": "has another standby",
    "standby failing": "has a failing standby",
    "standby recovered": "has a working standby again",
    "woken": "was woken",
    "rejected": "was rejected",
    "out of memory": "ran out of memory",
    "terms accepted": "accepted the CA's terms of service for the cluster",
    "certificate issued": "got a certificate",
    "route failing": "has a failing route",
    "route cleared": "no longer has a failing route",
    "certificate renewed": "got a renewed certificate",
    "certificate failed": "has a certificate problem",
    "desired running": "is due to start",
    "desired shutdown": "is due to stop",
    "desired remove": "is due to be removed",
    **{
        state: f"is {state}"
        for state in "new pending preparing ready starting running orphaned waiting down disconnected unhealthy".split()  # noqa: SIM905
    },
}
#: Task status messages that add nothing to the event's action.
_PLATITUDES: Final = ("ready to start", "started", "finished")


def passes_filters(event: ClusterEvent, wanted: Mapping[str, Collection[str]]) -> bool:
    """Returns whether an event passes the filters ``type`` and ``event``, and filters such as ``volume=NAME``.

    `wanted` has the accepted values by filter. Docker's word ``container`` selects tasks. Other filters are ignored.
    """
    kind = enum_word(types.ObjectKind, event.kind)
    if "type" in wanted and kind not in {_OBJECT_FILTERS.get(word, word) for word in wanted["type"]}:
        return False
    if "event" in wanted and event.action not in wanted["event"]:
        return False
    for key in wanted.keys() & _OBJECT_FILTERS.keys():
        starts = tuple(wanted[key])
        is_named = event.object_name.startswith(starts) or event.object_id.startswith(starts)
        if kind != _OBJECT_FILTERS[key] or not is_named:
            return False
    return True


def describe_event(event: ClusterEvent) -> str:
    """Describes an event as the rest of a sentence that starts with `event.object_name`.

    An example is "release 4 deployed by eve".
    """
    if event.kind == types.OBJECT_KIND_SERVICE and event.action.startswith("run "):
        return " ".join(event.reason.split())  # the reason already names the job run and its outcome
    text = _what_happened(event)
    reason = added_reason(event)
    return f"{text}: {reason}" if reason else text


def _what_happened(event: ClusterEvent) -> str:
    text = _PHRASES.get(event.action, event.action)
    if event.kind == types.OBJECT_KIND_STACK and event.action not in (
        "removed",
        RECONCILE_ERROR_ACTION,
        RECONCILE_ERROR_CLEARED_ACTION,
    ):
        text = f"release {event.attributes.get(RELEASE_ATTRIBUTE)} {text}"
    node = event.attributes.get("node_name")
    if event.kind == types.OBJECT_KIND_TASK and node:
        text += f" {'to' if event.action == 'assigned' else 'on'} {node}"
    if event.author:
        text += f" by {event.author}"
    return text


def added_reason(event: ClusterEvent) -> str:
    """Returns an event's reason on one line, or "" if the reason only repeats the event's action.

    The comparison is by wording, and is meant for display only. Stored events have a task's status message only as
    text.
    """
    reason = " ".join(event.reason.split())
    return "" if reason in _PLATITUDES or reason in _what_happened(event) else reason


def failure_text(task: Task) -> str:
    """Returns a short description of how a task ended, such as ``exit code 3`` or ``out of memory``."""
    status = task.status
    exit_code = status.container.exit_code
    if status.reason == types.FAILURE_REASON_OOM:
        limit = task.spec.resources.limits.memory_bytes
        return f"out of memory (its limit is {as_size(limit)})" if limit else "out of memory"
    if status.reason == types.FAILURE_REASON_EXIT_CODE or status.state == types.TASK_STATE_COMPLETE:
        if status.container.oom_killed:
            return f"exit code {exit_code} after a process ran out of memory"
        return f"exit code {exit_code}"
    if status.reason == types.FAILURE_REASON_SIGNAL:
        return f"exit code {exit_code} (signal {exit_code - 128})"
    return status.error or status.message


def event_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Returns as many of an object's labels as fit into an event's size limit, preferring the shortest.

    The limit is needed because an object's labels may take up a megabyte.
    """
    kept = {}
    left_bytes = defaults.EVENT_LABELS_BYTES
    shortest_first = sorted((len(f"{key}={value}".encode()), key) for key, value in labels.items())
    for size_bytes, key in shortest_first:
        left_bytes -= size_bytes
        if left_bytes >= 0:
            kept[key] = labels[key]
    return kept


def container_event(task: Task, status: types.TaskStatus, action: str, time_unix_ms: int = 0) -> ObjectEvent:
    """Builds a Docker-style event, such as ``die``, for a task's container.

    The event outlives the task, so it carries only a brief copy of the task, with its IDs, names, state, image and
    labels.
    """
    event = ObjectEvent(kind=types.OBJECT_KIND_TASK, action=action, id=task.id, name=task.service_name, team=task.team)
    event.time_unix_ns = time_unix_ms * 10**6
    event.stack = task.service_labels.get(NAMESPACE_LABEL, "") if task.stack_id else ""
    brief = event.task
    brief.id = task.id
    brief.slot = task.slot
    brief.node_id = task.node_id
    brief.status.state = status.state
    brief.service_id = task.service_id
    brief.service_name = task.service_name
    brief.service_labels.update(event_labels(task.service_labels))
    brief.spec.container.image = task.spec.container.image
    brief.spec.container.labels.update(event_labels(task.spec.container.labels))
    if is_standalone(task):
        brief.spec.standalone.SetInParent()
    if action == "die":
        event.attributes["exitCode"] = str(status.container.exit_code)
    return event
