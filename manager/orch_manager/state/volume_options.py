"""Handles volume driver options: passes them on to mounts of external volumes, and redacts passwords."""

from __future__ import annotations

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

#: A mount option with a password that is not a variable. The specs lack the volumes that no service uses.
_WRITTEN_PASSWORD: Final = re.compile(r"\b(pass|password2?|secret)=(?!\$)")


def inherit_drivers(reader: StoreReader, container: ContainerSpec, *, defined: Collection[str] = ()) -> None:
    """Gives mounts that only name a volume the driver and options that the volume was created with.

    Args:
        reader: the cluster state.
        container: edited in place.
        defined: names of the volumes that the same request defines. Their mounts are complete.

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
    """Replaces the passwords in all driver options of an object, a spec or a mount, in place."""
    for options in _driver_options(item):
        redact(options)
    if not isinstance(item, Stack):
        return
    for release in (item.current, *item.history):
        is_in_specs = any(REDACTED in value for options in _driver_options(release) for value in options.values())
        if is_in_specs or ("driver_opts" in release.source and _WRITTEN_PASSWORD.search(release.source)):
            release.source = "# hidden: the file may contain a volume's password"


def restore_passwords(container: ContainerSpec, stored: ContainerSpec) -> None:
    """Undoes `hide_passwords` in a spec that a client sends back.

    The volume's other options must be unchanged, or a client could have the password sent to its own server.

    Raises:
        InvalidArgument: a hidden password cannot be restored.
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
    """Returns a volume's spec with the stored options, if it has those that `hide_passwords` makes of them."""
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
