"""The metadata that says which task wrote a log, and the selectors that find logs by it. See decision 102."""

from collections import defaultdict
from collections.abc import Sequence

import msgspec

from orch_model.access.teams import TeamsByName, team_identity
from orch_model.labels import NAMESPACE_LABEL
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import short_id
from orch_proto.node_pb2 import LogSelector
from orch_proto.objects_pb2 import Task


class LogOrigin(msgspec.Struct, frozen=True):
    """The task, slot, service, stack and team that a log belongs to. All fields are empty if that is unknown."""

    cluster_id: str = ""
    #: The `team_identity` of the owning team. Empty for the administrators.
    owner: str = ""
    stack: str = ""
    service_name: str = ""
    #: Empty for a standalone container, which no selector finds.
    service_id: str = ""
    slot: int = 0
    task_id: str = ""
    #: When the log was created, by the node's clock. None of its lines is older.
    created_unix_ms: int = 0


def origin_of(task: Task, cluster_id: str, teams: TeamsByName) -> LogOrigin:
    """Returns the `LogOrigin` for a task's log, leaving its creation time at 0."""
    owner = team_identity(teams, task.team)
    if is_standalone(task):
        return LogOrigin(cluster_id, owner, service_name=task.service_name, slot=task.slot)
    stack = task.service_labels.get(NAMESPACE_LABEL, "") if task.stack_id else ""
    return LogOrigin(cluster_id, owner, stack, task.service_name, task.service_id, task.slot, task.id)


class Selectors:
    """The selectors of a logs request, which choose logs by stack, service, slot or ID prefix.

    They are indexed by the name or ID that they select, because a node may have thousands of logs to match.
    """

    def __init__(self, selectors: Sequence[LogSelector], node_id: str) -> None:
        self._selectors = selectors
        self._node_id = node_id
        self._positions = defaultdict[tuple[str, str], list[int]](list)
        for position, each in enumerate(selectors):
            if name := short_id(each.id_prefix) or each.service_id or each.service_name or each.stack:
                self._positions[name, each.slot].append(position)

    def matching(self, origin: LogOrigin) -> list[int]:
        """Returns the indexes of the request's selectors that match a log with this origin."""
        if not origin.service_id:
            return []
        names = {short_id(origin.task_id), short_id(origin.service_id)}
        names |= {origin.service_id, origin.service_name, origin.stack}
        slots = ("", str(origin.slot or self._node_id))
        candidates = (each for name in names for slot in slots for each in self._positions.get((name, slot), ()))
        return [position for position in candidates if _matches(self._selectors[position], origin)]


def _matches(selector: LogSelector, origin: LogOrigin) -> bool:
    return (
        selector.owner in ("", origin.owner)
        and selector.service_id in ("", origin.service_id)
        and selector.service_name in ("", origin.service_name)
        and selector.stack in ("", origin.stack)
        and any(each.startswith(selector.id_prefix) for each in (origin.task_id, origin.service_id))
    )
