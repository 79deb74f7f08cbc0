"""Checks that a deploy will use its volumes as the user probably expects.

It warns if a volume starts empty although it should have data, and refuses to run a renamed service twice on one.
"""

import shlex
from collections.abc import Iterable, Iterator

from orch_manager.authorization.ownership import is_name_visible
from orch_manager.state.queries import name_of
from orch_manager.state.volumes.copies import CURRENT, copies_of, node_name, volume_sources
from orch_manager.store.schema import StoreObject
from orch_manager.store.tables import StoreReader
from orch_model.services.modes import desired_tasks, is_dormant, is_job
from orch_proto.objects_pb2 import Service, Stack, Volume, VolumeCopy
from orch_proto.specs_pb2 import StackSpec
from orch_rpc.errors import FailedPrecondition
from orch_support.text import did_you_mean


def external_without_data(reader: StoreReader, spec: StackSpec) -> set[str]:
    """Returns the names of a stack's external local volumes for which the store knows no current copy.

    An external volume is one that the stack mounts without defining it.
    """
    mounted = {source for service in spec.services for source in volume_sources(service.task) if "{{" not in source}
    external = mounted - {volume.annotations.name for volume in spec.volumes}
    return {
        name
        for name in external
        if all(copy.state != CURRENT for copy in copies_of(reader, name))
        and not any(record.spec.driver_options for record in reader.find(Volume, name=name))
    }


def volume_warnings(reader: StoreReader, spec: StackSpec) -> Iterator[str]:
    """Yields warnings about the volumes of a stack that would unexpectedly start empty.

    The warnings suggest only the names of volumes that the caller may see.
    """
    external = sorted(external_without_data(reader, spec))
    unknown = [name for name in external if not copies_of(reader, name) and not reader.find(Volume, name=name)]
    known = {copy.volume for copy in reader.all(VolumeCopy)} if unknown else set()
    visible = sorted(name for name in known if is_name_visible(reader, Volume, name))
    for name in unknown:
        command = f"orch volume create {shlex.quote(name)}"
        advice = did_you_mean(name, visible) or f"check its name, or create it first: {command}"
        yield f"the external volume {name} does not exist and will be created empty; {advice}"
    yield from _renamed_stack(reader, spec)
    for service in spec.services:
        name = service.annotations.name
        is_global = service.mode.WhichOneof("mode") in ("global", "global_job")
        if not is_global or service.task.placement.ignore_volume_location:
            continue
        stored = {source for each in reader.find(Service, name=name) for source in volume_sources(each.spec.task)}
        for volume in sorted(set(volume_sources(service.task)) - stored):
            copies = [copy for copy in copies_of(reader, volume) if copy.state == CURRENT]
            if copies and not any(entry.service_name == name for copy in copies for entry in copy.replicas):
                nodes = ", ".join(node_name(reader, copy.node_id) for copy in copies)
                yield f"service {name} is global: volume {volume} has its data on {nodes}, and is empty on other nodes"


def _renamed_stack(reader: StoreReader, spec: StackSpec) -> Iterator[str]:
    """Yields a warning for each new volume that starts empty because its stack seems to have been renamed.

    The sign of a renaming is that a removed stack has left data behind, under the same volume and service keys of the
    stack file.
    """
    defined = (volume.annotations.name for volume in spec.volumes)
    new = [name for name in defined if not reader.find(Volume, name=name) and not copies_of(reader, name)]
    if not new:
        return
    keys = tuple(name.removeprefix(spec.name) for name in new)
    copies = [each for each in reader.all(VolumeCopy) if each.state == CURRENT and each.volume.endswith(keys)]
    services = {service.annotations.name.removeprefix(spec.name) for service in spec.services}
    for name in new:
        if not name.startswith(f"{spec.name}_"):
            continue  # A name that the file sets explicitly does not change when the stack is renamed.
        key = name.removeprefix(spec.name)
        for copy in copies:
            if not copy.volume.endswith(key):
                continue
            old = copy.volume.removesuffix(key)
            has_same_service = any(entry.service_name.removeprefix(old) in services for entry in copy.replicas)
            is_left_over = has_same_service and not reader.find(Stack, name=old)
            if is_left_over and is_name_visible(reader, Volume, copy.volume):
                yield f"volume {name} starts empty; to use the data of the removed stack {old}, set name: {copy.volume}"
                break


def refuse_two_writers(old: Service, created: Iterable[StoreObject], what: str) -> None:
    """Refuses a deploy that creates a service which writes to the same volume as the service `old`.

    `old` is no longer in the stack file but keeps running. This happens when a service is renamed without ``--prune``.
    A warning would come too late, because two databases corrupt their directory as soon as the second one starts.
    """
    name = name_of(old)
    for new in created:
        if not isinstance(new, Service) or name in new.rollout.wait.migrations:
            continue  # A renamed migration starts only when the old one has exited.
        if shared := _written(old) & _written(new):
            raise FailedPrecondition(
                what,
                f"{name} and {name_of(new)} would both write to volume {min(shared)}, which corrupts a database",
                f"{name} is no longer in the file: add --prune to remove it first, or put it back to run both",
            )


def _written(service: Service) -> set[str]:
    is_scaled_to_zero = desired_tasks(service) == 0 and not is_dormant(service)
    if is_job(service) or is_scaled_to_zero:
        return set()
    task = service.spec.task
    return {mount.source for mount in task.container.mounts if not mount.read_only}.intersection(volume_sources(task))
