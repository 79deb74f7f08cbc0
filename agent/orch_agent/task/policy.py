"""Checks a task's privileges against the rules of this node and of the task's team, and finds its quota group."""

from collections.abc import Callable, Collection
from dataclasses import dataclass

from orch_agent.task.quota_groups import group_of
from orch_agent.task.record import TaskRecords
from orch_agent.task.setup.binds import BindSource, NodePolicy
from orch_agent.task.setup.privileges import check_policy
from orch_agent.task.setup.userns import Userns, choose
from orch_model.templates.placeholders import NodeFacts
from orch_proto.objects_pb2 import Task


@dataclass(frozen=True, slots=True)
class TaskPolicy:
    """Decides what a task may do on this node, from orchd's options and the leader's latest rules for teams."""

    node: Callable[[], NodeFacts]
    #: The node's task records, whose `policy` has the leader's latest rules.
    records: TaskRecords
    #: The privileges that this node refuses.
    denied: Collection[str]
    #: The directories that hold the daemon's state, keys and sockets.
    daemon_dirs: Collection[str]
    #: Whether all tasks on this node get a user namespace by default.
    is_userns_default: bool

    def check(self, task: Task) -> dict[int, BindSource]:
        """Checks that this node and the task's team allow the privileges and bind mounts that a task asks for.

        Returns:
            The checked sources of the bind mounts, by position among the task's mounts.

        Raises:
            TaskFailure: the task is refused.
        """
        policy = NodePolicy(self.denied, self.records.policy.teams, self.daemon_dirs)
        return check_policy(task, policy, self.node())

    def userns(self, task: Task) -> Userns:
        """Returns whether a task gets a user namespace.

        Raises:
            TaskFailure: the task is privileged and asks for one.
        """
        team = self.records.policy.teams.get(task.team)
        return choose(task, is_node_default=self.is_userns_default, is_team_default=team is not None and team.userns)

    def quota_group(self, task: Task) -> str:
        """Returns the name of the cgroup that enforces the quota of a task's team, or "" if the team has no quota."""
        return group_of(self.records.policy.teams, task.team)
