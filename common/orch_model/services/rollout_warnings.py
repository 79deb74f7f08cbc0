"""Finds what a user should know about a change to a service, even if it has succeeded. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from orch_proto.objects_pb2 import Service, Task


def rollout_warnings(service: Service, tasks: Sequence[Task], since_unix_ms: int) -> Iterator[str]:
    """Yields the warnings about a change to a service, at most one of each kind. Each names the service.

    Args:
        service: the changed service.
        tasks: all its tasks, including finished ones.
        since_unix_ms: when the change began. What happened earlier has been reported by an earlier command.
    """
    name = service.spec.annotations.name
    new = [task for task in tasks if task.meta.created_at_unix_ms >= since_unix_ms]
    if reason := next((task.stop_first_reason for task in new if task.stop_first_reason), ""):
        yield f"{name} had no room for start-first, so old tasks stopped first: {reason}"
