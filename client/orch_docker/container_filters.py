"""Implements the filters of ``docker ps``: the valid filter keys, and the matching of containers against them."""

from collections.abc import Awaitable, Callable
from typing import Final

from orch_docker.container_state import exit_code
from orch_docker.containers import DescribedContainer
from orch_docker.documents import Json
from orch_docker.filters import Filters, InvalidFilterError, filter_keys
from orch_model.services.standalone_runs import created_at_ms
from orch_proto.objects_pb2 import Task
from orch_support.text import is_decimal

CONTAINER_FILTERS: Final = {
    **filter_keys(
        "ancestor", "before", "exited", "expose", "id", "label", "name", "network", "publish", "since", "volume"
    ),
    "health": ("starting", "healthy", "unhealthy", "none"),
    "is-task": ("true", "false"),
    "status": ("created", "restarting", "running", "removing", "paused", "exited", "dead"),
}


async def created_between(filters: Filters, tasks: list[Task], find: Callable[[str], Awaitable[Task]]) -> list[Task]:
    """Returns the tasks that were created after the container in the filter ``since`` and before that in ``before``.

    `find` returns the task for a container's name or ID. If a filter is given several times, its last value applies.
    """
    if since := filters.values("since"):
        since_ms = created_at_ms(await find(since[-1]))
        tasks = [task for task in tasks if created_at_ms(task) > since_ms]
    if before := filters.values("before"):
        before_ms = created_at_ms(await find(before[-1]))
        tasks = [task for task in tasks if created_at_ms(task) < before_ms]
    return tasks


def container_matches(filters: Filters, container: DescribedContainer, summary: Json) -> bool:
    """Returns whether a container passes the ``docker ps`` filters other than ``name``, ``before`` and ``since``.

    `summary` is the container's list entry, from `DescribedContainer.summary`.
    """
    task = container.task
    endpoints = summary["NetworkSettings"]["Networks"]
    volumes = {mount.get(key) for mount in summary["Mounts"] for key in ("Name", "Source", "Destination")}

    def is_network(value: str) -> bool:
        return value in endpoints or any(each["NetworkID"].startswith(value) for each in endpoints.values())

    def is_image(value: str) -> bool:
        is_name = summary["Image"].partition("@")[0].removesuffix(":latest") == value.removesuffix(":latest")
        return is_name or container.image_id.startswith((value, f"sha256:{value}"))

    return (
        filters.has_labels(summary["Labels"])
        and filters.matches("id", summary["Id"].startswith)
        and filters.equals("status", summary["State"])
        and filters.equals("health", container.health)
        and filters.equals("exited", str(exit_code(task)) if summary["State"] == "exited" else "")
        and filters.equals("is-task", str("com.docker.swarm.task" in summary["Labels"]).lower())
        and filters.matches("ancestor", is_image)
        and filters.matches("network", is_network)
        and filters.matches("volume", lambda value: value in volumes)
        and filters.matches("expose", lambda value: _has_port(summary["Ports"], "PrivatePort", value))
        and filters.matches("publish", lambda value: _has_port(summary["Ports"], "PublicPort", value))
    )


def _has_port(ports: list[Json], key: str, value: str) -> bool:
    numbers, _, protocol = value.partition("/")
    low, _, high = numbers.partition("-")
    if not (is_decimal(low) and is_decimal(high or low)):
        raise InvalidFilterError(f"invalid port filter {value!r}", "", "use PORT[-PORT][/PROTOCOL]")
    return any(
        port["Type"] == (protocol or "tcp") and int(low) <= port.get(key, -1) <= int(high or low) for port in ports
    )
