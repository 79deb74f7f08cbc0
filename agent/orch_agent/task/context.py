"""Defines `TaskContext`, which gives each task controller access to the node's shared components."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

from orch_agent.runtime import Runtime
from orch_agent.task.finished_jobs import FinishedJobs
from orch_agent.task.freeze_gate import FreezeGate
from orch_agent.task.leases import NodeLeases
from orch_agent.task.open_layers import OpenLayers
from orch_agent.task.pods import PodLinks
from orch_agent.task.preparation import TaskPreparer
from orch_agent.task.record import TaskRecords
from orch_agent.task.storage import TaskStorage
from orch_proto import types_pb2 as types


@dataclass(frozen=True, slots=True)
class TaskContext:
    """The components of the agent that all task controllers on a node share, such as the runtime and the records."""

    node_id: str
    runtime: Runtime
    preparer: TaskPreparer
    storage: TaskStorage
    records: TaskRecords
    finished_jobs: FinishedJobs
    report: Callable[[str, types.TaskStatus], None]
    leases: NodeLeases | None = None
    open_layers: OpenLayers = field(default_factory=OpenLayers)
    freezes: FreezeGate = field(default_factory=FreezeGate)
    pods: PodLinks = field(default_factory=PodLinks)
    #: For each anonymous volume that a task has mounted, an event that is set when the task has ended.
    anonymous_volume_claims: WeakValueDictionary[str, asyncio.Event] = field(default_factory=WeakValueDictionary)
    device_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
