"""How long a task keeps serving after it was told to stop. See "The stop delay" in docs/guides/publishing.md."""

from collections.abc import Mapping
from typing import Final

from orch_proto import defaults
from orch_proto.objects_pb2 import Task

#: The values that Traefik reads as true. It accepts Go's spellings of Booleans, and ignores the case of keys.
_TRUE: Final = ("true", "t", "1")
_VIRTUAL_IP_LABELS: Final = ("traefik.swarm.lbswarm", "traefik.docker.lbswarm")


def has_polling_proxy(service_labels: Mapping[str, str]) -> bool:
    """Returns whether a service's labels make Traefik route directly to its task addresses.

    Traefik learns those addresses by polling, so it notices a stopping task only after a delay.
    """
    labels = {key.lower(): value.lower() for key, value in service_labels.items() if key.lower().startswith("traefik.")}
    return (
        bool(labels)
        and labels.get("traefik.enable", "true") in _TRUE
        and not any(labels.get(key) in _TRUE for key in _VIRTUAL_IP_LABELS)
    )


def fixed_stop_delay_ms(task: Task) -> int | None:
    """Returns the fixed time for which a task keeps serving after it is told to stop.

    The result is None if the task has no fixed delay, and only waits for its connections to drain.
    """
    if task.spec.container.HasField("stop_delay_ms"):
        return task.spec.container.stop_delay_ms
    return defaults.PROXY_STOP_DELAY_MS if task.awaits_proxy else None


def longest_stop_delay_ms(task: Task) -> int:
    """Returns the longest time that a task may keep serving after it is told to stop.

    Its ``pre_stop`` hooks run after this delay.
    """
    if (fixed_ms := fixed_stop_delay_ms(task)) is not None:
        return fixed_ms
    return defaults.ROUTE_STOP_DELAY_MS if task.finishes_requests else defaults.STOP_DELAY_MS
