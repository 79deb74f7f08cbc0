"""Finds the images that the cluster must keep itself, because no registry has them (decision 99)."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from orch_manager.releases.stack_versions import last_that_ran, rollback_target
from orch_manager.state import queries
from orch_manager.store.tables import StoreReader
from orch_model.images.image_mounts import all_images
from orch_model.services.revisions import can_roll_back
from orch_proto.objects_pb2 import Stack
from orch_proto.specs_pb2 import ServiceSpec

#: An image from a registry is pinned by its name and digest instead.
_IMAGE_ID: Final = re.compile(r"sha256:[0-9a-f]{64}")


def local_images(reader: StoreReader) -> dict[str, str]:
    """Returns the names of the built or loaded images that services or their next rollback need, by image ID.

    The images of the latest revisions come first. A name may have been given to another image since.
    """
    names: dict[str, str] = {}
    for spec in _needed_specs(reader):
        for source in all_images(spec.task.container):
            if _IMAGE_ID.fullmatch(source.image_digest):
                names.setdefault(source.image_digest, source.image)
    return names


def _needed_specs(reader: StoreReader) -> Iterator[ServiceSpec]:
    services = [service for service in queries.services(reader) if not service.pending_delete]
    yield from (service.spec for service in services)
    yield from (service.previous.spec for service in services if can_roll_back(service))
    for stack in reader.all(Stack):
        if stack.pending_delete:
            continue
        for version in (last_that_ran(stack), rollback_target(stack.current, stack.history)):
            if version is not None:
                yield from version.spec.services
