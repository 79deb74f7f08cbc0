"""Prepares a task's container, and later applies the settings that can change without replacing the task.

The assigned task can be newer than its container: the leader may send new resource limits, or new networks for a
standalone container, while the container is waiting to start or running.
"""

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
    """Tracks the dependencies and resource limits that one task's container has, and keeps them up to date.

    The dependencies are the networks, secrets and configs that the task uses.

    Args:
        task: the task as the leader assigned it.
        context: the node's components that all task controllers share.
        tracker: keeps and reports the task's status.
        pod: the task's link to its pod. Its `changed` event is also set whenever the leader changes the task.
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
        #: The latest version of the task from the leader. The controller can replace it during any ``await``.
        self.task = task
        self._context = context
        self._tracker = tracker
        self._pod = pod
        self._prepared_version = task.limits_version
        #: The resource limits that the container has been given. Kept up to date only for standalone containers.
        self._resources = task.spec.resources
        self._dependencies: TaskDependencies | None = record.dependencies if record is not None else None
        if self._dependencies is not None:
            self._pod.own_addresses = own_addresses(task, self._dependencies.networks)

    @property
    def dependencies(self) -> TaskDependencies:
        """The networks, secrets and configs that the task uses.

        They come from the task's record or, until they have been recorded, from the node's current assignments.
        """
        if self._dependencies is None:
            return self._context.preparer.dependencies(self.task)
        return self._dependencies

    @property
    def has_changed_since_prepared(self) -> bool:
        """Whether the leader has sent new limits or networks for the task since `prepare` was last called."""
        return self._prepared_version != self.task.limits_version

    def select_dependencies(self) -> None:
        """Selects the task's dependencies from the node's assignments, and saves them in the task's record.

        Does nothing if the dependencies have already been selected.
        """
        if self._dependencies is None:
            self._dependencies = self._context.preparer.dependencies(self.task)
            self._context.records.write_task(self.task, self._dependencies)

    def save(self, task: objects.Task) -> None:
        """Writes the given version of the task to the task's record.

        Does nothing before `select_dependencies`, because the task has no record until then.
        """
        if self._dependencies is not None:
            self._context.records.write_task(task, self._dependencies)

    def drop_dependencies(self) -> None:
        """Removes the task's networks, secrets and configs from memory and from the task's record."""
        self._dependencies = TaskDependencies()
        self._context.records.drop_dependencies(self.task.id)

    async def prepare(self) -> PreparedTask:
        """Prepares the image, files and network of the task's container, and notes its volumes in the task's status.

        The task's dependencies must have been selected first.
        """
        # Use the recorded dependencies. A restarted agent has no assignments until the leader connects, and a repeated
        # preparation must produce the same result.
        assert self._dependencies is not None
        await self._context.open_layers.wait(container_key(self.task))
        self._prepared_version = self.task.limits_version
        self._resources = self.task.spec.resources
        self._pod.own_addresses = own_addresses(self.task, self._dependencies.networks)
        without_userns = bool(self._tracker.status.userns_problem)
        prepared = await self._context.preparer.prepare(self.task, self._dependencies, without_userns=without_userns)
        if is_standalone(self.task):
            self._tracker.status.image_id = prepared.image_id
        self._tracker.status.has_anonymous_volume = any(map(creator_key, prepared.volumes.values()))
        self._tracker.status.subvolumes[:] = prepared.subvolumes
        return prepared

    async def prepare_again(self) -> PreparedTask:
        """Prepares a standalone container again, to apply the changes that arrived while it was waiting to start.

        Its limits, fixed IP addresses or devices may have changed.
        """
        if error := await self._change_networks(self.task):
            raise TaskFailure(error, types.FAILURE_REASON_NETWORK)
        return await self.prepare()

    def _has_change_in_place(self) -> bool:
        """Returns whether the leader has sent limits that have not been applied to the container yet.

        For a standalone container, `limits_version` also counts the changes to its networks.
        """
        return self.task.limits_version != self._tracker.status.limits.version

    async def apply_changes_in_place(self) -> None:
        """Applies each change to a running task's resource limits, or to a standalone container's networks.

        Runs until it is cancelled, and reports the result of each change in the task's status.
        """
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
        """Attaches the container to the networks that `task` now lists. Returns an error message, or "" on success."""
        try:
            if task.spec.container.namespaces.network != "host":
                previous = self.dependencies
                self._dependencies = self._context.preparer.dependencies(task)
                await self._context.preparer.networks.reattach(task, self._dependencies, previous.networks)
                self._context.records.write_task(task, self._dependencies)
        except (TaskFailure, OSError) as error:
            return str(error)
        return ""
