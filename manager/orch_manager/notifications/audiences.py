"""Decides which notifications each receiver gets. No I/O.

Each receiver has its own view of the problems, and its own record of what was announced to it. So it is notified of the
end of exactly those problems that it was told about. What several receivers have in common is stored once, with their
IDs.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from copy import deepcopy
from dataclasses import replace

from orch_manager.notifications.decisions import Timers, decide, root_key
from orch_manager.notifications.messages import messages_for
from orch_model.status.problem import ClusterProblem, Severity
from orch_proto.objects_pb2 import Announcement, Cluster, Notification, NotificationRecord, Receiver


def decide_for_all(
    receivers: Sequence[Receiver],
    record: NotificationRecord,
    timers: Mapping[str, Timers],
    problems: Sequence[ClusterProblem],
    *,
    cluster: Cluster,
    now_ms: int,
) -> tuple[NotificationRecord, dict[str, Timers]]:
    """Decides for every receiver which problems to announce or to clear now, and builds the messages.

    Returns the updated record, whose outbox has only the new messages, and the running timers by receiver ID.
    """
    decisions = {}
    for each in receivers:
        own = NotificationRecord(open=_sent_to(each, record.open), cleared=_sent_to(each, record.cleared))
        view = _view_of(each, problems, {announced.key for announced in own.open})
        decisions[each.id] = decide(own, timers.get(each.id, {}), view, now_ms, all_problems=problems)
    messages = _merged({key: messages_for(each, cluster, now_ms) for key, each in decisions.items()})
    new = NotificationRecord(
        open=_merged({key: each.open for key, each in decisions.items()}),
        cleared=_merged({key: each.cleared for key, each in decisions.items()}),
        outbox=sorted(messages, key=lambda message: message.type != "success"),
    )
    return new, {key: each.timers for key, each in decisions.items() if each.timers}


def _view_of(
    receiver: Receiver, problems: Sequence[ClusterProblem], announced: Collection[str]
) -> list[ClusterProblem]:
    """Returns the problems that pass a receiver's filters for stacks and severity.

    A problem that was already `announced` to the receiver stays, even if it has become less severe. If a problem's
    cause is filtered out, the problem is attached to its root cause or stands alone.
    """
    present = {each.key: each for each in problems}
    stacks = set(receiver.stacks)
    in_scope = present
    if stacks:
        in_scope = {key: _told_to_stacks(each) for key, each in present.items() if each.affected(stacks)}
    least = Severity.CRITICAL if receiver.only_critical else Severity.WARNING
    wanted = {key: each for key, each in in_scope.items() if each.severity >= least or key in announced}
    # A cause outside a receiver's stacks does not count, so the receiver is told of its stacks' outage and recovery
    # however long that cause lasts.
    causes = {key for key, each in wanted.items() if not stacks or each.stack in stacks}
    for key, problem in wanted.items():
        if problem.caused_by in causes or problem.caused_by not in present:
            continue
        root = present[root_key(problem, present)]
        if root.key in causes:
            wanted[key] = replace(problem, caused_by=root.key)
        elif root.key in in_scope or root.kind == "node":
            # Only the summary: the details of a node's problem may name other stacks.
            summary = in_scope.get(root.key, root).summary
            wanted[key] = replace(problem, cause=f"{root.name} {summary}; {problem.cause}", caused_by="")
    return list(wanted.values())


def _told_to_stacks(problem: ClusterProblem) -> ClusterProblem:
    """Returns a problem with the texts meant for a receiver that is limited to some stacks.

    Those texts come from the problem's `impact`, if it has one. The full texts may name the objects of other stacks,
    because the leader sees everything.
    """
    impact = problem.impact
    return replace(problem, summary=impact.summary, cause=impact.cause, advice=impact.advice) if impact else problem


def _sent_to(receiver: Receiver, announcements: Iterable[Announcement]) -> list[Announcement]:
    return [each for each in announcements if receiver.id in each.receiver_ids]


def _merged[Addressed: (Announcement, Notification)](by_receiver: Mapping[str, Sequence[Addressed]]) -> list[Addressed]:
    """Merges the receivers' lists of announcements or messages into one list without duplicates.

    Each item's `receiver_ids` is set to the receivers that had the item.
    """
    merged: dict[bytes, Addressed] = {}
    for receiver_id, items in by_receiver.items():
        for item in items:
            copy = deepcopy(item)
            del copy.receiver_ids[:]
            merged.setdefault(copy.SerializeToString(), copy).receiver_ids.append(receiver_id)
    return list(merged.values())
