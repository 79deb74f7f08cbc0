"""Makes a standby's node fetch the images of the volume's tasks, so that a failover needs no registry.

The node's garbage collection keeps them, like all images of services and their rollbacks (`relay/images_in_use.py`).
"""

import asyncio
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from orch_manager import background
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.relay.image_copies import ImageCopies
from orch_manager.releases.local_images import needed_specs
from orch_manager.scheduling.data_safety.copies import dependent_tasks
from orch_manager.state.logins import credentials_for
from orch_manager.state.pods import member_examples
from orch_manager.state.volumes.copies import node_name
from orch_manager.store.tables import StoreReader
from orch_model.images.image_mounts import all_images
from orch_proto import defaults
from orch_proto.backups_pb2 import LastingFailure
from orch_proto.objects_pb2 import Service, Stack
from orch_rpc.errors import OrchError
from orch_support import loggers
from orch_support.cancellation import CancellationGuard, TaskGroup

_log = loggers.get("standbys")


@dataclass(frozen=True, slots=True)
class UsedImage:
    """An image that a volume's tasks are pinned to."""

    #: Its ID if it was built or loaded, or else its name and digest.
    digest: str
    name: str
    #: The stack or service whose login applies.
    owner_id: str


def images_of(reader: StoreReader, volumes: Collection[str], node_id: str) -> frozenset[UsedImage]:
    """Returns the images of the tasks that mount these volumes on a node, of their pods, and of their rollbacks."""
    tasks = dependent_tasks(reader, volumes, node_id)
    tasks += [example for task in tasks for example in member_examples(reader, task)]
    images = set()
    for task in tasks:
        specs = [*needed_specs(reader.get(Service, task.service_id)), *needed_specs(reader.get(Stack, task.stack_id))]
        revisions = [task.spec, *(spec.task for spec in specs if spec.annotations.name == task.service_name)]
        for source in (source for revision in revisions for source in all_images(revision.container)):
            if source.image_digest:
                images.add(UsedImage(source.image_digest, source.image, task.stack_id or task.service_id))
    return frozenset(images)


class StandbyImages:
    """Fetches images in background tasks of the group `tasks`, so that snapshots never wait for a registry."""

    def __init__(self, registry: SessionRegistry, copies: ImageCopies, tasks: TaskGroup) -> None:
        self._registry = registry
        self._reader = registry.store
        self._copies = copies
        self._clock = registry.clock
        self._tasks = tasks
        self._permits = asyncio.Semaphore(defaults.STANDBY_SENDS)
        #: When to check each node and image again. Infinite while the node is fetching the image.
        self._due_s: dict[tuple[str, UsedImage], float] = {}
        self._failures: dict[tuple[str, UsedImage], LastingFailure] = {}

    def request(self, node_id: str, images: Iterable[UsedImage]) -> None:
        """Starts to fetch the images that a node is not known to have."""
        now_s = self._clock.monotonic_s()
        wanted = {(node_id, image) for image in images}
        for key in wanted:
            if self._due_s.get(key, 0) <= now_s:
                self._due_s[key] = float("inf")
                self._tasks.create_task(self._fetch(*key), name="standby-image")
        forgotten_s = now_s - defaults.IMAGE_COPIES_CHECK_MS / 1000
        for key in [key for key, due_s in self._due_s.items() if due_s < forgotten_s]:
            del self._due_s[key]
            self._failures.pop(key, None)

    def failure(self, node_id: str, images: Iterable[UsedImage]) -> LastingFailure | None:
        """Returns why a node lacks one of the images, or None if no attempt to fetch them has failed."""
        failures = filter(None, (self._failures.get((node_id, image)) for image in images))
        return min(failures, key=lambda failure: failure.why, default=None)

    async def _fetch(self, node_id: str, image: UsedImage) -> None:
        key = (node_id, image)
        wait_ms = defaults.IMAGE_COPY_RETRY_MS
        await self._registry.wait_for_agents(node_id)
        session = self._registry.sessions.get(node_id)
        try:
            with CancellationGuard():
                async with self._permits:
                    login = credentials_for(self._reader, image.name, owner_id=image.owner_id)
                    await self._copies.bring(node_id, image.digest, image.name, login)
            self._failures.pop(key, None)
            wait_ms = defaults.IMAGE_COPIES_CHECK_MS
        except OrchError as error:
            if session is None or self._registry.sessions.get(node_id) is not session:
                self._due_s[key] = self._clock.monotonic_s()  # The node has reconnected, so try again at once.
                return
            _log.warning("standby.image_failed", image=image.name, node=node_id, reason=error)
            why = f"{node_name(self._reader, node_id)} lacks the image {image.name}: {error.why or error.what}"
            advice = "the snapshots continue, but a failover would have to fetch it; check its registry and its login"
            self._failures[key] = LastingFailure(why=why, advice=advice)
        except Exception as error:  # an image must not stop the leader
            background.report_error("standbys", error)
        self._due_s[key] = self._clock.monotonic_s() + wait_ms / 1000
