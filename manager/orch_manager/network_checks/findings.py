"""Turns the findings of a network check into the problems that are stored on the nodes."""

from collections.abc import Callable, Collection, Sequence
from typing import Final

from orch_model.status.examination import Examination
from orch_model.status.network_problems import blocked_traffic
from orch_proto import defaults
from orch_proto.objects_pb2 import NetworkProblem, Node

#: The longest text that is stored. Texts come from the nodes, which are not trusted.
_TEXT_LENGTH: Final = 2000


def problems_of(examination: Examination, now_unix_ms: int) -> list[NetworkProblem]:
    """Returns the problems that a check has found, in the form in which they are stored."""
    node_ids = {examination.name(node.node_id): node.node_id for node in examination.nodes}
    return [
        NetworkProblem(
            key=_printable(each.key),
            subject=_printable(each.subject),
            summary=_printable(each.summary),
            cause=_printable(each.cause),
            advice=_printable(each.advice),
            command=_printable(each.command),
            node_ids=[node_ids[name] for name in each.names],
            node_names=each.names,
            since_unix_ms=now_unix_ms,
        )
        for each in blocked_traffic(examination)
    ]


def _printable(text: str) -> str:
    return "".join(character if character.isprintable() else "?" for character in text[:_TEXT_LENGTH])


def updated_problems(
    node: Node, found: Sequence[NetworkProblem], group: Collection[str], exists: Callable[[str], bool]
) -> list[NetworkProblem]:
    """Returns the problems that a node has after a check of its group.

    The check replaces the node's stored problems, except those that name a node outside the group, about which it says
    nothing. A problem that continues keeps the time at which it began.

    Args:
        node: a member of the group, with its stored problems.
        found: the confirmed problems of the whole group.
        group: the IDs of the nodes that were checked.
        exists: returns whether the node with an ID is still in the cluster.
    """
    stored = {each.key: each for each in node.network_problems}
    problems: dict[str, NetworkProblem] = {}
    for each in found:
        if node.id in each.node_ids:
            problem = problems[each.key] = NetworkProblem()
            problem.CopyFrom(each)
            problem.since_unix_ms = stored.get(each.key, each).since_unix_ms
    for key, each in stored.items():
        if not all(node_id in group for node_id in each.node_ids):
            problems.setdefault(key, each)
    current = [each for each in problems.values() if all(map(exists, each.node_ids))]
    return sorted(current[: defaults.NODE_PROBLEMS], key=lambda each: each.key)
