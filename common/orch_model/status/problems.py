"""Finds what needs attention."""

from __future__ import annotations

from dataclasses import dataclass
from enum import IntEnum
from typing import Literal

from orch_model.status.snapshot import Snapshot


class Severity(IntEnum):
    """How bad a problem is. The values are the exit statuses of a monitoring plugin."""

    WARNING = 1
    CRITICAL = 2


@dataclass(frozen=True, slots=True)
class ClusterProblem:
    """Something that needs attention."""

    #: Identifies the problem for as long as it lasts, even if its text changes.
    key: str
    severity: Severity
    #: The kind of object that has the problem.
    kind: Literal["cluster", "node", "stack", "service"]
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


def find_problems(snapshot: Snapshot) -> list[ClusterProblem]:
    """Returns what needs attention, worst first."""
    return [
        ClusterProblem(
            f"node/{node.id}", Severity.CRITICAL, "node", node.description.hostname, "is down", node.status.message
        )
        for node in snapshot.down.values()
    ]
