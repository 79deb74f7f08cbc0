"""How long a task keeps serving after it was told to stop. See "The stop delay" in docs/guides/publishing.md."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from orch_proto import defaults
from orch_proto.objects_pb2 import Task

#: Traefik accepts Go's spellings of booleans, and ignores the case of keys.
_TRUE: Final = ("true", "t", "1")
_VIRTUAL_IP_LABELS: Final = ("traefik.swarm.lbswarm", "traefik.docker.lbswarm")


def has_polling_proxy(service_labels: Mapping[str, str]) -> bool:
    """Returns whether these labels make Traefik route to task addresses, which it learns by polling."""
    labels = {key.lower(): value.lower() for key, value in service_labels.items() if key.lower().startswith("traefik.")}
    return (
        bool(labels)
        and labels.get("traefik.enable", "true") in _TRUE
        and not any(labels.get(key) in _TRUE for key in _VIRTUAL_IP_LABELS)
    )


def fixed_stop_delay_ms(task: Task) -> int | None:
    """Returns the delay that a stopping task waits in full, or None if it only drains its connections."""
    if task.spec.container.HasField("stop_delay_ms"):
        return task.spec.container.stop_delay_ms
    return defaults.PROXY_STOP_DELAY_MS if task.awaits_proxy else None


def longest_stop_delay_ms(task: Task) -> int:
    """Returns the longest time between the order to stop and the task's ``pre_stop`` hooks."""
    if (fixed_ms := fixed_stop_delay_ms(task)) is not None:
        return fixed_ms
    return defaults.ROUTE_STOP_DELAY_MS if task.finishes_requests else defaults.STOP_DELAY_MS
