"""Handles volume driver options: passes them on to mounts of external volumes, and redacts passwords."""

import copy
import re
from collections.abc import Collection, Iterator, MutableMapping
from typing import Final

from google.protobuf.message import Message

from orch_manager.store.tables import StoreReader
from orch_model.volumes.drivers import REDACTED, file_system_of, is_local_driver, options_problem, redact
from orch_proto.objects_pb2 import Service, Stack, StackRelease, Task, Volume
from orch_proto.specs_pb2 import ContainerSpec, ServiceSpec, VolumeSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, Mount
from orch_rpc.errors import InvalidArgument

#: Matches a mount option with a literal password in a stack file. The file is searched because a release's specs omit
#: the volumes that no service uses.
_WRITTEN_PASSWORD: Final = re.compile(r"\b(pass|password2?|secret)=(?!\$)")


def inherit_drivers(reader: StoreReader, container: ContainerSpec, *, defined: Collection[str] = ()) -> None:
    """Copies the driver and driver options of existing volumes into a container's mounts that only name them.

    Args:
        reader: the cluster state.
        container: the container spec, which is modified in place.
        defined: the names of the volumes that the same request defines. Their mounts are already complete.

    Raises:
        InvalidArgument: a volume cannot be mounted with its options. A stack may define such a volume if it is unused.
    """
    for mount in container.mounts:
        if mount.type != MOUNT_TYPE_VOLUME or mount.source in defined or mount.volume.HasField("driver"):
            continue
        for volume in reader.find(Volume, name=mount.source):
            if volume.spec.driver_options or not is_local_driver(volume.spec.driver):
                mount.volume.driver.name = volume.spec.driver
                mount.volume.driver.options.update(volume.spec.driver_options)
            if file_system_of(mount) and (problem := options_problem(mount.volume.driver.options)):
                raise InvalidArgument(f"cannot mount volume {mount.source}", f"driver_opts: {problem}")


def hide_passwords(item: Message) -> None:
    """Redacts the passwords in all volume driver options of an object, a spec or a mount, in place."""
    for options in _driver_options(item):
        redact(options)


def may_contain_password(release: StackRelease) -> bool:
    """Returns whether the Compose files of a release may contain a volume's password, so that readers get none."""
    hidden = StackRelease(spec=release.spec)
    hide_passwords(hidden)
    texts = [file.text for file in release.source.compose_files if "driver_opts" in file.text]
    return hidden.spec != release.spec or any(map(_WRITTEN_PASSWORD.search, texts))


def restore_passwords(container: ContainerSpec, stored: ContainerSpec) -> None:
    """Replaces the redacted volume passwords in a client's container spec with those in the stored spec.

    The volume's other options must be unchanged, or a client could have the password sent to its own server.

    Raises:
        InvalidArgument: a redacted password cannot be restored.
    """
    for mount in container.mounts:
        if not any(REDACTED in value for value in mount.volume.driver.options.values()):
            continue
        for original in stored.mounts:
            shown = copy.deepcopy(original)
            hide_passwords(shown)
            if (shown.source, shown.volume.driver) == (mount.source, mount.volume.driver):
                mount.volume.driver.CopyFrom(original.volume.driver)
                break
        else:
            raise InvalidArgument(
                f"cannot mount volume {mount.source}", "its password is hidden", "give the password again"
            )


def with_passwords(spec: VolumeSpec, stored: VolumeSpec) -> VolumeSpec:
    """Returns a client's volume spec with its redacted passwords restored from the stored spec.

    That happens only if the driver and options equal the redacted form of the stored ones. Otherwise `spec` is returned
    unchanged.
    """
    result = copy.deepcopy(stored)
    hide_passwords(result)
    if (result.driver, result.driver_options) != (spec.driver, spec.driver_options):
        return spec
    result.CopyFrom(spec)
    result.driver_options.update(stored.driver_options)
    return result


def _driver_options(item: Message) -> Iterator[MutableMapping[str, str]]:
    parts: list[Message] = []
    match item:
        case Mount():
            yield item.volume.driver.options
        case VolumeSpec():
            yield item.driver_options
        case Volume():
            parts = [item.spec]
        case Task():
            parts = [*item.spec.container.mounts]
        case ServiceSpec():
            parts = [*item.task.container.mounts]
        case Service():
            parts = [item.spec, item.previous.spec]
        case Stack():
            parts = [item.current, *item.history]
        case StackRelease():
            parts = [*item.spec.services, *item.spec.volumes]
    for part in parts:
        yield from _driver_options(part)
