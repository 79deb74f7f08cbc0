"""Samples the resource usage of tasks."""

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import dataclass
from functools import partial
from typing import Final

from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._connection.reconnect import retrying
from orch._node_calls import ask_nodes, call_nodes
from orch._nodes import Nodes
from orch._objects import Objects
from orch_docker.container_state import is_running
from orch_proto.node_pb2 import NodeCall, TaskStats, TaskStatsCall
from orch_proto.objects_pb2 import Node, Task

#: The interval between samples. It is slightly longer than the time for which nodes cache a sample.
_INTERVAL_S: Final = 1.1
_ACTION: Final = "read the resource usage of tasks"


@dataclass(frozen=True)
class StatsSample:
    """Two consecutive readings of the tasks' resource counters.

    The difference between the readings gives rates, such as the CPU load.
    """

    #: The tasks, without the fields that ``brief`` omits. Tasks that are not running have no counters.
    tasks: list[Task]
    #: The tasks' nodes, by node ID.
    nodes: dict[str, Node]
    #: The counters of the previous reading, by task ID.
    previous: dict[str, TaskStats]
    #: The latest counters by task ID.
    current: dict[str, TaskStats]


async def read_stats(connection: Connection, task: Task) -> TaskStats | None:
    """Returns the resource counters of one task, or None if the task is not running."""
    ask = partial(call_nodes, connection, NodeCall(task_stats=TaskStatsCall(task_ids=[task.id])), _ACTION, task.node_id)
    found = (await ask())[0].result.task_stats.stats
    if not found and is_running(task):
        await asyncio.sleep(_INTERVAL_S)  # the node's cached sample may be older than the container
        found = (await ask())[0].result.task_stats.stats
    return found[0] if found else None


async def follow_stats(connection: Connection, tasks: Objects[Task], stack: str) -> AsyncGenerator[StatsSample]:
    """Yields a `StatsSample` of all tasks, or of a stack's tasks, about once per second.

    It polls the nodes that run the tasks, and retries during an outage of the managers.
    """

    async def sample(previous: dict[str, TaskStats]) -> StatsSample:
        listed = await (tasks.list(brief=True, stack=stack) if stack else tasks.list(brief=True))
        current = await _read(connection, {task.node_id for task in listed if is_running(task)})
        return StatsSample(listed, await Nodes(connection).by_id(task.node_id for task in listed), previous, current)

    latest = await sample({})  # Rates need two samples, so this one is not yielded.
    while True:
        await asyncio.sleep(_INTERVAL_S)
        latest = await retrying(connection, partial(sample, latest.current), _ACTION)
        yield latest


async def _read(connection: Connection, node_ids: set[str]) -> dict[str, TaskStats]:
    found = {}
    for response in await ask_nodes(connection, NodeCall(task_stats=TaskStatsCall()), _ACTION, among=node_ids):
        if response.result.HasField("error"):
            what = f"cannot read statistics from node {response.node_hostname}"
            connection.on_notice(Notice(what, response.result.error.message))
        found.update({stats.task_id: stats for stats in response.result.task_stats.stats})
    return found
