"""Defines `ClusterProblem`, the record of something that needs attention, and helpers for its wording."""

from collections.abc import Callable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import asdict, dataclass, field, fields
from enum import IntEnum, StrEnum
from typing import Literal

from orch_proto.control_pb2 import Problem
from orch_support.text import format_duration

#: The kinds of object that can have a problem, in the order in which problems of the same severity are listed.
ProblemKind = Literal["cluster", "node", "network", "service", "container", "stack", "volume"]


class Severity(IntEnum):
    """How bad a problem is. The values are the exit statuses of a monitoring plugin."""

    WARNING = 1
    CRITICAL = 2


class RepairKind(StrEnum):
    """The kinds of repair that the web UI can offer for a problem. The values are the names of its actions."""

    ROLL_BACK_SERVICE = "rollback-service"
    ROLL_BACK_STACK = "rollback-stack"
    START_STACK = "start-stack"
    RESTORE_VOLUME = "restore-volume"
    FAIL_OVER_VOLUME = "fail-over-volume"
    REMOVE_NODE = "remove-node"


@dataclass(frozen=True, slots=True)
class Repair:
    """An action, such as a rollback, that may resolve a problem. It can lose data, so a person must decide on it."""

    kind: RepairKind
    #: The name of the service, stack or volume, or the ID of the node, because a new host may have a dead host's name.
    target: str


@dataclass(frozen=True, slots=True)
class Impact:
    """How a problem outside some stacks, such as a node's full disk, is presented to the stacks that it affects.

    Its texts reveal nothing about any other stack.
    """

    #: The names of the affected stacks, or None for all stacks.
    stacks: frozenset[str] | None
    #: These three texts replace those of the problem for readers who may see only the affected stacks.
    summary: str
    cause: str = ""
    advice: str = ""


@dataclass(frozen=True, slots=True)
class ClusterProblem:
    """A problem in the cluster that needs attention, with its cause and advice, as `orch status` lists it.

    Its texts may come from tasks and nodes, so they must be escaped for display.
    """

    #: Identifies the problem for as long as it lasts, even if its text changes.
    key: str
    severity: Severity
    #: The kind of object that has the problem.
    kind: ProblemKind
    #: The name of that object.
    name: str
    #: What is wrong, as the rest of a sentence that begins with the name: "has been down for 2 minutes".
    summary: str
    #: Why the problem has occurred.
    cause: str
    #: What to do.
    advice: str = ""
    #: The command that helps.
    command: str = ""
    #: The last output of a task that failed.
    output: str = ""
    #: When it began, or 0 if that is unknown.
    since_unix_ms: int = 0
    #: The key of the problem that caused this problem, if any.
    caused_by: str = ""
    #: The name of the stack that the object belongs to, if any.
    stack: str = ""
    #: The ID of the task that `cause` and `output` are about, if any.
    task_id: str = ""
    #: The change that `advice` or `command` proposes, if the web UI can make it.
    repair: Repair | None = field(default=None, kw_only=True)
    #: How the problem affects stacks that its object does not belong to, if it does.
    impact: Impact | None = field(default=None, kw_only=True)

    def to_message(self) -> Problem:
        """Returns the problem in the form in which a manager sends it."""
        values = asdict(self)
        if self.impact:
            values["impact"]["is_on_all_stacks"] = self.impact.stacks is None
        return Problem(**values)

    @staticmethod
    def from_message(message: Problem) -> ClusterProblem:
        """Returns the problem that a manager has sent."""
        values = {each.name: getattr(message, each.name) for each in fields(ClusterProblem)}
        values |= {"severity": Severity(message.severity), "repair": None, "impact": None}
        if message.repair.kind in list(RepairKind):  # a newer manager may know other repairs
            values["repair"] = Repair(RepairKind(message.repair.kind), message.repair.target)
        if message.HasField("impact"):
            impact = message.impact
            stacks = None if impact.is_on_all_stacks else frozenset(impact.stacks)
            values["impact"] = Impact(stacks, impact.summary, impact.cause, impact.advice)
        return ClusterProblem(**values)

    def is_about(self, kind: str, name: str) -> bool:
        """Returns whether this problem belongs to the object with the given kind and name."""
        return (self.kind, self.name) == (kind, name)

    def affected(self, stacks: AbstractSet[str]) -> AbstractSet[str]:
        """Returns the subset of the named stacks that this problem affects.

        The problem appears in the status, the web UI and the notifications of those stacks.
        """
        if self.impact is None:
            return stacks & {self.stack}
        if self.impact.stacks is None:
            return stacks
        return stacks & {self.stack, *self.impact.stacks}


def with_causes(problems: Sequence[ClusterProblem], matches: Callable[[ClusterProblem], bool]) -> list[ClusterProblem]:
    """Filters problems by a predicate, and also keeps the problems that directly or indirectly caused them.

    The order is preserved.
    """
    causes = {each.key: each.caused_by for each in problems}
    keys: set[str] = set()
    for problem in filter(matches, problems):
        key = problem.key
        while key in causes and key not in keys:
            keys.add(key)
            key = causes[key]
    return [each for each in problems if each.key in keys]


def follows(key: str, cause: str, problems: Mapping[str, ClusterProblem]) -> bool:
    """Returns whether the problem `key` is a direct or indirect consequence of the problem `cause`."""
    seen = set()
    while key in problems and key not in seen:
        seen.add(key)
        key = problems[key].caused_by
    return key == cause


def sentence(advice: str) -> str:
    """Turns the advice from an error into a sentence, by capitalising it and adding a full stop."""
    return f"{advice[:1].upper()}{advice[1:]}."


def duration(length_ms: int) -> str:
    """Formats a duration for the middle of a sentence."""
    return format_duration(length_ms / 1000).lower()


def expiry(left_ms: int) -> str:
    """Returns "expires in DURATION" for the time that is left, or "has expired"."""
    return f"expires in {duration(left_ms)}" if left_ms > 0 else "has expired"
