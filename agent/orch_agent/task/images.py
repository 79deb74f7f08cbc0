"""Finds the image of a task on this node, in a registry or on another node."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

from orch_agent.assignments import AssignedObjects
from orch_agent.errors import TaskFailure
from orch_agent.image_jobs.registry_logins import find_login
from orch_agent.single_flight import SingleFlight
from orch_agent.task.kept_containers import KeptContainers
from orch_images.catalog import ImageCatalog
from orch_images.errors import ImageError, ImageNotFound
from orch_images.host_platform import host_platform
from orch_images.model import ImageInfo
from orch_images.selection import select
from orch_model.images.platforms import ImagePlatform, can_run
from orch_model.images.shipped import PRIVATE_IMAGE
from orch_model.labels import NAMESPACE_LABEL
from orch_model.templates.placeholders import container_key
from orch_proto import node_pb2 as calls
from orch_proto import objects_pb2 as objects
from orch_proto import types_pb2 as types
from orch_proto.objects_pb2 import Task
from orch_support import loggers

log = loggers.get("task")


class TaskImages:
    """Provides the images that this node's tasks need, from the local store, a registry or another node.

    Args:
        store: the node's image store.
        containers: the records of the node's standalone containers, which name their images.
        assigned: returns the node's current assignments.
        pull: pulls an image from its registry, given its reference, the cluster's credentials if any, and the platform.
        fetch: fetches an image from another node by name and ID.
    """

    def __init__(
        self,
        store: ImageCatalog,
        containers: KeptContainers,
        assigned: Callable[[], AssignedObjects],
        pull: Callable[[str, calls.RegistryLogin | None, str], Awaitable[None]],
        fetch: Callable[[str, str], Awaitable[None]],
    ) -> None:
        self.store = store
        self._containers = containers
        self._assigned_objects = assigned
        self._pull = pull
        self._fetch = fetch
        #: Replicas that arrive together share one lookup of their image.
        self._lookups: SingleFlight[ImageInfo] = SingleFlight()

    async def ensure(self, task: objects.Task, check_policy: Callable[[Task], object]) -> ImageInfo:
        """Returns a task's image, first pulling it or fetching it from another node if this node lacks it.

        Raises:
            TaskFailure: there is no such image, or `check_policy` refuses the task. The policy is checked before
                anything is pulled.
        """
        spec = task.spec.container
        if self._kept_image(task):
            with contextlib.suppress(TaskFailure):
                return await asyncio.to_thread(self.resolve, task)
        desired = spec.image_digest or spec.image
        # An image that is pinned by its ID cannot be pulled, so only another node can provide it.
        is_local = "@" not in desired and bool(spec.image_digest)
        if spec.pull_policy == "never":
            return await asyncio.to_thread(self.resolve, task)
        try:
            check_policy(task)
            try:
                key = desired, task_platform(task)
                return await self._lookups.run(key, lambda: asyncio.to_thread(select, self.store, *key, best_only=True))
            except ImageNotFound:
                if is_local:
                    await self._fetch(spec.image, desired)
                else:
                    await self._pull_or_fetch(task, desired)
        except ImageError as error:
            raise TaskFailure(str(error), types.FAILURE_REASON_IMAGE) from error
        return await asyncio.to_thread(self.resolve, task)

    async def _pull_or_fetch(self, task: objects.Task, desired: str) -> None:
        """Pulls an image. If that fails and the image is pinned by digest, fetches it from another node."""
        name = task.spec.container.image
        try:
            await self._pull(
                desired,
                find_login(name, task.stack_id, self._assigned_objects().logins.values(), task.service_name),
                task_platform(task),
            )
        except ImageError as error:
            # Fall back to an older variant of the image that the node already has.
            with contextlib.suppress(ImageNotFound):
                await asyncio.to_thread(select, self.store, desired, task_platform(task))
                return
            if "@" not in desired:
                raise
            try:
                # Store it by digest only: a local tag would stop the next deploy from querying the registry.
                await self._fetch(desired, desired)
            except ImageError:
                raise error from None
            log.warning("image.registry_failed", image=name, why=str(error), instead="fetched from another node")

    def resolve(self, task: objects.Task) -> ImageInfo:
        """Returns a task's image from the store. Raises `TaskFailure` if it is missing."""
        spec = task.spec.container
        try:
            if image_id := self._kept_image(task):
                return self.store.resolve(image_id)
            return select(self.store, spec.image_digest or spec.image, task_platform(task))
        except ImageError as error:
            raise TaskFailure(str(error), types.FAILURE_REASON_IMAGE) from error

    def _kept_image(self, task: objects.Task) -> str:
        """Returns the ID of the image from which a standalone container was created, even if the tag has since moved.

        Returns "" if the task has no container record on this node.
        """
        kept = self._containers.records.get(container_key(task))
        return kept.image_id if kept else ""

    def use(self, image: ImageInfo, task: objects.Task) -> tuple[str, ...]:
        """Marks an image as used by a task, and returns the directories of its layers, topmost first.

        Raises:
            TaskFailure: a layer is missing, or the task is a team's and the image has another stack's shipped content.
        """
        # The managers let a team label a service only with one of the team's own stacks.
        if task.team and self.store.shipped_for(image) not in ("", task.service_labels.get(NAMESPACE_LABEL)):
            raise TaskFailure(PRIVATE_IMAGE, types.FAILURE_REASON_IMAGE)
        self.store.mark_used(image.id)
        try:
            return self.store.lower_dirs(image)
        except ImageError as error:
            raise TaskFailure(str(error), types.FAILURE_REASON_IMAGE) from error


def task_platform(task: Task) -> str:
    """Returns the platform, such as "linux/amd64", for which this node should select a task's image.

    It is one of the service's platforms that the node can run, preferably the native one. Returns "" if the service
    lists no such platform, or if the image is pinned by ID.
    """
    pin = task.spec.container.image_digest
    if pin and "@" not in pin:
        return ""
    native = host_platform().architecture
    named = [
        ImagePlatform.of(platform.os, platform.architecture, platform.variant)
        for platform in task.spec.placement.platforms
    ]
    runnable = [platform for platform in named if platform.architecture and can_run(native, platform.architecture)]
    return str(min(runnable, key=lambda platform: platform.architecture != native)) if runnable else ""
