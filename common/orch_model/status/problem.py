"""A problem, and the wording that the rules share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from typing import Literal

from orch_support.text import format_duration

#: In the order in which problems of the same severity are listed.
ProblemKind = Literal["cluster", "node", "network", "service", "container", "stack", "volume"]


class Severity(IntEnum):
    """How bad a problem is. The values are the exit statuses of a monitoring plugin."""

    WARNING = 1
    CRITICAL = 2


class RepairKind(StrEnum):
    """What a repair does. The values are the names of the web UI's actions."""

    ROLL_BACK_SERVICE = "rollback-service"
    ROLL_BACK_STACK = "rollback-stack"
    START_STACK = "start-stack"
    RESTORE_VOLUME = "restore-volume"
    FAIL_OVER_VOLUME = "fail-over-volume"
    REMOVE_NODE = "remove-node"


@dataclass(frozen=True, slots=True)
class Repair:
    """A change that may end a problem. It can lose data, so a person must decide on it."""

    kind: RepairKind
    #: The name of the service, stack or volume, or the ID of the node: a new host may have a dead one's name.
    target: str


@dataclass(frozen=True, slots=True)
class Impact:
    """What a problem that lies outside some stacks means for them. Its texts name nothing of any other stack."""

    #: The names of those stacks, or None for all.
    stacks: frozenset[str] | None
    #: These three replace the texts of the problem for readers who may know only of those stacks.
    summary: str
    cause: str = ""
    advice: str = ""


@dataclass(frozen=True, slots=True)
class ClusterProblem:
    """Something that needs attention. Its texts may come from tasks and nodes, so they must be escaped."""

    #: Identifies the problem for as long as it lasts, even if its text changes.
    key: str
    severity: Severity
    #: The kind of object that has the problem.
    kind: ProblemKind
    #: The name of that object.
    name: str
    #: What is wrong, as the rest of a sentence that begins with the name: "has been down for 2 minutes".
    summary: str
    #: Why.
    cause: str
    #: What to do.
    advice: str = ""
    #: The command that helps.
    command: str = ""
    #: The last output of a task that failed.
    output: str = ""
    #: When it began, or 0 if that is unknown.
    since_unix_ms: int = 0
    #: The key of the problem that this one follows from, if any.
    caused_by: str = ""
    #: The name of the stack that the object belongs to, if any.
    stack: str = ""
    #: The ID of the task that `cause` and `output` are about, if any.
    task_id: str = ""
    #: The change that `advice` or `command` proposes, if the web UI can make it.
    repair: Repair | None = field(default=None, kw_only=True)
    #: The stacks that it affects from outside, if any.
    impact: Impact | None = field(default=None, kw_only=True)

    def is_about(self, kind: str, name: str) -> bool:
        """Returns whether this object has the problem."""
        return (self.kind, self.name) == (kind, name)

    def affected(self, stacks: AbstractSet[str]) -> AbstractSet[str]:
        """Returns those of the named stacks whose status, web UI and notifications have this problem."""
        if self.impact is None:
            return stacks & {self.stack}
        if self.impact.stacks is None:
            return stacks
        return stacks & {self.stack, *self.impact.stacks}


def with_causes(problems: Sequence[ClusterProblem], matches: Callable[[ClusterProblem], bool]) -> list[ClusterProblem]:
    """Returns the problems that match and those that they follow from, in the same order."""
    causes = {each.key: each.caused_by for each in problems}
    keys: set[str] = set()
    for problem in filter(matches, problems):
        key = problem.key
        while key in causes and key not in keys:
            keys.add(key)
            key = causes[key]
    return [each for each in problems if each.key in keys]


def sentence(advice: str) -> str:
    """Turns the advice of an error into a sentence."""
    return f"{advice[:1].upper()}{advice[1:]}."


def duration(length_ms: int) -> str:
    """Formats a duration for the middle of a sentence."""
    return format_duration(length_ms / 1000).lower()


def expiry(left_ms: int) -> str:
    """Says when something expires, as the rest of a sentence about it."""
    return f"expires in {duration(left_ms)}" if left_ms > 0 else "has expired"
