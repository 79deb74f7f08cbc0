"""Finds the images that the cluster must keep itself, because no registry has them (decision 99)."""

import re
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

from orch_manager.state import queries
from orch_manager.store.changes import Event
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.images.image_mounts import all_images
from orch_model.rollback_targets import last_successful, rollback_target
from orch_model.services.modes import is_standalone
from orch_model.services.revisions import can_roll_back
from orch_proto.objects_pb2 import Service, Stack
from orch_proto.specs_pb2 import ServiceSpec

#: Matches the ID by which a built or loaded image is pinned. An image from a registry is pinned by name and digest.
_IMAGE_ID: Final = re.compile(r"sha256:[0-9a-f]{64}")


def local_images(reader: StoreReader) -> dict[str, str]:
    """Returns the names of the built or loaded images that services or their next rollback need, by image ID.

    The images of services come before those that only a stack needs. A name is the one that was deployed, and
    may refer to a newer image by now.
    """
    return _images_of((*queries.services(reader), *reader.all(Stack)))


def changes_local_images(event: Event) -> bool:
    """Returns whether a change in the store may have altered the result of `local_images`."""
    return _images_of([event.old]) != _images_of([event.new])


def _images_of(items: Iterable[StoreObject | None]) -> dict[str, str]:
    names: dict[str, str] = {}
    for spec in chain.from_iterable(map(needed_specs, items)):
        for source in all_images(spec.task.container):
            if _IMAGE_ID.fullmatch(source.image_digest):
                names.setdefault(source.image_digest, source.image)
    return names


def needed_specs(item: StoreObject | None) -> Iterator[ServiceSpec]:
    """Yields the service specs whose images must be kept for a service or a stack.

    For a service, these are its current spec and its rollback target. For a stack, they are the specs of its last
    successful release and of the release that its next rollback would restore.
    """
    if isinstance(item, Service) and not item.pending_delete and not is_standalone(item):
        yield item.spec
        if can_roll_back(item):
            yield item.previous.spec
    elif isinstance(item, Stack) and not item.pending_delete:
        for release in (last_successful(item), rollback_target(item.current, item.history)):
            if release is not None:
                yield from release.spec.services
