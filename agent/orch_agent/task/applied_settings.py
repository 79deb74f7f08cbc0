"""Gives a task's container its settings, and applies those that can change without a new task.

The assigned task can be ahead of its container: new limits, or a standalone container's new networks, may arrive while
it waits to start or while it runs.
"""

from __future__ import annotations

from orch_agent.errors import TaskFailure
from orch_agent.task.context import TaskContext
from orch_agent.task.dependencies import TaskDependencies
from orch_agent.task.limits import set_limits
from orch_agent.task.pods import PodLink
from orch_agent.task.preparation import PreparedTask
from orch_agent.task.record import TaskRecord
from orch_agent.task.setup.files import own_addresses
from orch_agent.task.status import StatusTracker
from orch_model.services.modes import is_standalone
from orch_model.templates.placeholders import container_key
from orch_model.volumes.anonymous import creator_key
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_support.waiting import wait_until


class AppliedSettings:
    """The dependencies and limits that one task's container has been given.

    Args:
        task: the task as assigned.
        context: the shared dependencies.
        tracker: the task's status.
        pod: the task's link to its pod, whose event also announces each change by the leader.
        record: the task's saved record after an agent restart. None for a new task.
    """

    def __init__(
        self,
        task: objects.Task,
        context: TaskContext,
        tracker: StatusTracker,
        pod: PodLink,
        record: TaskRecord | None,
    ) -> None:
        #: The task as it is assigned now. The controller can replace it during any ``await``.
        self.task = task
        self._context = context
        self._tracker = tracker
        self._pod = pod
        self._prepared_version = task.limits_version
        #: What the container has been given. Only standalone containers keep it up to date.
        self._resources = task.spec.resources
        self._dependencies: TaskDependencies | None = record.dependencies if record is not None else None
        if self._dependencies is not None:
            self._pod.own_addresses = own_addresses(task, self._dependencies.networks)

    @property
    def dependencies(self) -> TaskDependencies:
        """The recorded dependencies or, until there are any, those in the node's assignments."""
        if self._dependencies is None:
            return self._context.preparer.dependencies(self.task)
        return self._dependencies

    @property
    def has_changed_since_prepared(self) -> bool:
        """Whether the task has got new limits or networks since `prepare`."""
        return self._prepared_version != self.task.limits_version

    def select_dependencies(self) -> None:
        """Takes the dependencies from the node's assignments and records them, unless that has happened."""
        if self._dependencies is None:
            self._dependencies = self._context.preparer.dependencies(self.task)
            self._context.records.write_task(self.task, self._dependencies)

    def save(self, task: objects.Task) -> None:
        """Writes a version of the task to its record. A task has no record until its dependencies are selected."""
        if self._dependencies is not None:
            self._context.records.write_task(task, self._dependencies)

    def drop_dependencies(self) -> None:
        """Removes the dependencies from memory and from the record."""
        self._dependencies = TaskDependencies()
        self._context.records.drop_dependencies(self.task.id)

    async def prepare(self) -> PreparedTask:
        """Prepares the task's container. Its dependencies must have been selected."""
        # Use the recorded dependencies. A restarted agent has no assignments until the leader connects, and a repeated
        # preparation must produce the same result.
        assert self._dependencies is not None
        await self._context.open_layers.wait(container_key(self.task))
        self._prepared_version = self.task.limits_version
        self._resources = self.task.spec.resources
        self._pod.own_addresses = own_addresses(self.task, self._dependencies.networks)
        prepared = await self._context.preparer.prepare(self.task, self._dependencies)
        if is_standalone(self.task):
            self._tracker.status.image_id = prepared.image_id
        self._tracker.status.has_anonymous_volume = any(map(creator_key, prepared.volumes.values()))
        self._tracker.status.subvolumes[:] = prepared.subvolumes
        return prepared

    async def prepare_again(self) -> PreparedTask:
        """Applies what has changed while a standalone container waited: its limits, fixed addresses or devices."""
        if error := await self._change_networks(self.task):
            raise TaskFailure(error, types.FAILURE_REASON_NETWORK)
        return await self.prepare()

    def _has_change_in_place(self) -> bool:
        """For a standalone container, `limits_version` counts the changes of its networks too."""
        return self.task.limits_version != self._tracker.status.limits.version

    async def apply_changes_in_place(self) -> None:
        """Applies changes to a running task's resource limits, and to a standalone container's networks."""
        while True:
            await wait_until(self._has_change_in_place, self._pod.changed)
            task = self.task
            if is_standalone(task):
                result = await self._update_standalone(task)
            else:
                result = await set_limits(self._context.runtime, task)
            self._tracker.status.limits.CopyFrom(result)
            if not self._tracker.status.limits.error and not is_standalone(self.task):
                self._tracker.set_message("limits changed", self._tracker.notice())
            self._context.records.try_write_status(self.task.id, self._tracker.status)
            self._tracker.report()

    async def _update_standalone(self, task: objects.Task) -> types.LimitsStatus:
        if task.spec.resources != self._resources:
            result = await set_limits(self._context.runtime, task)
            if result.error:
                return result
            self._resources = task.spec.resources
        return types.LimitsStatus(version=task.limits_version, error=await self._change_networks(task))

    async def _change_networks(self, task: objects.Task) -> str:
        """Returns why the change failed, or an empty string."""
        try:
            if task.spec.container.namespaces.network != "host":
                previous = self.dependencies
                self._dependencies = self._context.preparer.dependencies(task)
                await self._context.preparer.networks.reattach(task, self._dependencies, previous.networks)
                self._context.records.write_task(task, self._dependencies)
        except (TaskFailure, OSError) as error:
            return str(error)
        return ""
