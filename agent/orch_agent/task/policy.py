"""What this node and the cluster allow a task."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

from orch_agent.task.quota_groups import group_of
from orch_agent.task.record import TaskRecords
from orch_agent.task.setup.binds import BindSource, NodePolicy
from orch_agent.task.setup.privileges import check_policy
from orch_model.templates.placeholders import NodeFacts
from orch_proto.objects_pb2 import Task


@dataclass(frozen=True, slots=True)
class TaskPolicy:
    """Combines the daemon's options with the leader's latest rules for teams."""

    node: Callable[[], NodeFacts]
    #: Holds the leader's rules.
    records: TaskRecords
    #: The privileges that this node refuses.
    denied: Collection[str]
    #: The directories that hold the daemon's state, keys and sockets.
    daemon_dirs: Collection[str]
    #: Whether tasks get a user namespace by default.
    is_userns_default: bool

    def check(self, task: Task) -> dict[int, BindSource]:
        """Returns the checked sources of a task's bind mounts. Raises `TaskFailure` if the task is refused."""
        policy = NodePolicy(self.denied, self.records.policy.teams, self.daemon_dirs)
        return check_policy(task, policy, self.node())

    def quota_group(self, task: Task) -> str:
        """Returns the runtime's group for a task, or "" if its team has no quota."""
        return group_of(self.records.policy.teams, task.team)
