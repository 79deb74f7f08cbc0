"""What a deploy does with the anonymous volumes of its services, and what its plan says about them (decision 123)."""

import shlex
from collections.abc import Iterator

from orch_manager.stacks.update_defaults import ImageVolumes
from orch_manager.state.volumes.anonymous import (
    as_reclaimed,
    is_meant_for,
    keeps_anonymous_volumes,
    removed_service_copies,
    service_copies,
    start_keeping,
)
from orch_manager.state.volumes.copies import CURRENT, LOST, copies_of, node_name
from orch_manager.store.tables import StoreReader
from orch_manager.store.transaction import Transaction
from orch_model.labels import DIRECTORY_LABEL
from orch_model.services.exclusive_resources import written_mounts
from orch_model.services.update_defaults import as_written
from orch_model.volumes.anonymous import covered_paths, mount_path
from orch_model.volumes.drivers import stores_data_on_node
from orch_model.volumes.policies import record_name
from orch_model.volumes.protection import is_protected, protection_noun
from orch_proto.control_pb2 import ApplyStackRequest
from orch_proto.objects_pb2 import Service, VolumeCopy
from orch_proto.specs_pb2 import ServiceSpec, StackSpec
from orch_proto.types_pb2 import UPDATE_ORDER_START_FIRST


def keep_from_now_on(transaction: Transaction, stack: StackSpec) -> None:
    """Makes the services of a deployed stack keep their anonymous volumes, even if Docker's API has created them."""
    for spec in filter(keeps_anonymous_volumes, stack.services):
        for service in transaction.find(Service, name=spec.annotations.name):
            if not service.keeps_anonymous_volumes:
                start_keeping(transaction, service)


def reclaimed_copies(reader: StoreReader, request: ApplyStackRequest, spec: ServiceSpec) -> list[VolumeCopy]:
    """Returns the updated records of the anonymous volumes that a rollback hands back to a service that was removed.

    Any other deploy starts such a service with empty volumes, as Compose does.
    """
    if not request.HasField("rollback"):
        return []
    return [as_reclaimed(copy) for copy in removed_service_copies(reader, request.spec.name, spec.annotations.name)]


def renewed_copies(reader: StoreReader, spec: ServiceSpec) -> list[VolumeCopy]:
    """Returns the volumes that ``--renew-anon-volumes`` gives up: all but those that only a rollback would mount."""
    copies = service_copies(reader, spec.annotations.name)
    return [copy for copy in copies if not copy.kept_for or is_meant_for(copy, spec.task.container)]


def _all_copies(reader: StoreReader, request: ApplyStackRequest, spec: ServiceSpec) -> list[VolumeCopy]:
    """Returns the anonymous volumes of a service, including those that its stack has kept since it was removed."""
    name = spec.annotations.name
    return [*service_copies(reader, name), *removed_service_copies(reader, request.spec.name, name)]


def anonymous_paths(
    reader: StoreReader, request: ApplyStackRequest, spec: ServiceSpec, images: ImageVolumes
) -> list[str]:
    """Returns the paths at which a service will keep anonymous volumes, as far as they are known before it runs."""
    if not keeps_anonymous_volumes(spec):
        return []
    container = spec.task.container
    declared = images.get(container.image_digest)
    if declared is None:
        copies = _all_copies(reader, request, spec)
        declared = [copy.anonymous_path for copy in copies if is_meant_for(copy, container)]
    paths = {*declared, *images.get(container.image, ()), *(mount.target for mount in container.mounts)}
    return sorted(set(map(mount_path, paths)) - covered_paths(container))


def compose_difference(spec: ServiceSpec, paths: list[str]) -> str:
    """Returns what a plan says about a service that has anonymous volumes at these paths."""
    if spec.mode.replicated.replicas > 1:
        return (
            f"The data in {', '.join(paths)} is in anonymous volumes, which have no backup. A replica whose node is "
            "lost starts on another node without its data. Mount a named volume there to keep it, or a tmpfs if not."
        )
    return (
        f"The data in {', '.join(paths)} is in an anonymous volume, which ties each replica to one node and has no "
        "backup. Mount a named volume there to back the data up, or a tmpfs if it need not be kept."
    )


def anonymous_volume_warnings(
    reader: StoreReader, request: ApplyStackRequest, spec: ServiceSpec, paths: list[str]
) -> Iterator[str]:
    """Yields warnings if a service cannot have the update order that it asks for, or leaves data behind."""
    name = spec.annotations.name
    written = as_written(spec)
    if paths and UPDATE_ORDER_START_FIRST in (written.update.order, written.rollback.order):
        yield (
            f"service {name} is updated stop-first, because two tasks cannot share its anonymous volume at "
            f"{', '.join(paths)}: for start-first, mount a tmpfs there"
        )
    yield from _left_data_warnings(reader, spec, paths)
    yield from _kept_data_warnings(reader, request, spec, paths)


def misplaced_volume_warnings(stack: StackSpec, spec: ServiceSpec, images: ImageVolumes) -> Iterator[str]:
    """Yields a warning if a service's backup or standby misses the directories in which its image keeps data.

    The usual cause is a volume at the wrong path, as when PostgreSQL 18 moved its data directory. There is no warning
    if the service mounts anything at one of those directories, because the image's other directories are then usually
    unimportant.
    """
    container = spec.task.container
    declared = set(map(mount_path, images.get(container.image_digest) or images.get(container.image, ())))
    targets = {mount_path(mount.target) for mount in container.mounts}
    if not declared or declared & targets or not keeps_anonymous_volumes(spec):
        return
    protected = {volume.annotations.name: volume for volume in stack.volumes if is_protected(volume)}
    for mount in written_mounts(container):
        if volume := protected.get(record_name(mount.source)):
            yield (
                f"volume {mount.source} has {protection_noun(volume)}, but service {spec.annotations.name} mounts it "
                f"at {mount.target}, whereas its image keeps data in {', '.join(sorted(declared))}. That data goes to "
                "an anonymous volume, which has no backup or standby; mount a named volume there"
            )
            return


def _kept_data_warnings(
    reader: StoreReader, request: ApplyStackRequest, spec: ServiceSpec, paths: list[str]
) -> Iterator[str]:
    """Yields a warning for each of the paths at which a service has only a volume that is kept for a rollback."""
    name = spec.annotations.name
    copies = _all_copies(reader, request, spec)
    kept = {copy.anonymous_path: copy for copy in copies if copy.kept_for}
    mounted = {copy.anonymous_path for copy in copies if not copy.kept_for}
    is_rollback = request.HasField("rollback")
    for path in sorted((kept.keys() & paths) - mounted):
        old = kept[path]
        node = node_name(reader, old.node_id)
        data = f"the data that it had in {path} in an earlier release"
        may_reuse = is_rollback or not (old.left_by.stack or request.renew_anonymous_volumes)
        is_reused = may_reuse and is_meant_for(old, spec.task.container)
        if old.state == LOST:
            if is_reused:
                advice = f"to start without it: orch volume rm {old.volume}"
                yield f"service {name} waits for {data}, which was lost with {node}; {advice}"
        elif is_reused:
            unless = "" if is_rollback else ", unless you deploy with --renew-anon-volumes"
            yield f"service {name} gets back {data}, which is on {node}{unless}"
        else:
            advice = f"to save it: orch volume export {old.volume} data.tar"
            yield f"service {name} starts without {data}, which is on {node}; {advice}"


def _left_data_warnings(reader: StoreReader, spec: ServiceSpec, paths: list[str]) -> Iterator[str]:
    """Yields a warning for each path at which a deploy takes an anonymous volume away from a service."""
    name = spec.annotations.name
    mounts = {mount_path(mount.target): mount for mount in spec.task.container.mounts if stores_data_on_node(mount)}
    mounted = (copy for copy in service_copies(reader, name) if copy.state == CURRENT and not copy.kept_for)
    by_path = {copy.anonymous_path: copy for copy in mounted}
    covered = {path for each in reader.find(Service, name=name) for path in covered_paths(each.spec.task.container)}
    for path in sorted(by_path.keys() - {*paths, *covered}):
        old, mount = by_path[path], mounts.get(path)
        left = f"the data that {name} had in {path} stays on {node_name(reader, old.node_id)}"
        export = f"orch volume export {old.volume} data.tar"
        if mount is None:
            yield f"{left} and is no longer mounted, unless you roll back; to save it: {export}"
            continue
        copying = (
            f"to copy it after the deploy: {export} && orch volume import --force {shlex.quote(mount.source)} data.tar"
        )
        if not any(copy.state == CURRENT for copy in copies_of(reader, mount.source)):
            yield f"volume {mount.source} starts empty, and {left}; {copying}"
        elif DIRECTORY_LABEL in mount.volume.labels:  # The deploy has only just filled it.
            yield f"{left}, and is not in volume {mount.source}; {copying}"
