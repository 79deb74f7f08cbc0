"""Finds the tasks that run without the user namespace that is their team's default."""

from collections.abc import Iterable, Iterator
from shlex import quote
from typing import Final

from orch_model.services.modes import is_standalone
from orch_model.services.rollout_warnings import userns_advice
from orch_model.status.problem import ClusterProblem, ProblemKind, Severity, sentence
from orch_model.status.snapshot import Snapshot
from orch_proto.objects_pb2 import Service, Task
from orch_support.text import first_few

_NAMED_SERVICES: Final = 5


def userns_problems(snapshot: Snapshot, affected: Iterable[tuple[Service, Task]]) -> Iterator[ClusterProblem]:
    """Yields a warning for each stack, and each service outside a stack, that has tasks without a user namespace.

    `affected` has each such service with one of those tasks. An old kernel affects all services, so they are grouped.
    """
    groups: dict[tuple[ProblemKind, str], list[Task]] = {}
    for service, task in affected:
        if stack := snapshot.stack_name(service):
            groups.setdefault(("stack", stack), []).append(task)
        else:
            groups.setdefault(("container" if is_standalone(task) else "service", task.service_name), []).append(task)
    for (kind, name), tasks in groups.items():
        task = min(tasks, key=lambda each: each.service_name)
        names = first_few(sorted(each.service_name for each in tasks), _NAMED_SERVICES)
        yield ClusterProblem(
            key=f"{kind}/{name}/userns",
            severity=Severity.WARNING,
            kind=kind,
            name=name,
            summary=f"runs {names} without a user namespace" if kind == "stack" else "runs without a user namespace",
            cause=f"{snapshot.task_name(task)} on {snapshot.node_name(task.node_id)}: {task.status.userns_problem}",
            advice=sentence(userns_advice(task.team)),
            command=f"orch ps {quote(name)}",
            stack=name if kind == "stack" else "",
        )
