"""Replaces the relative mounts of a stack before it is deployed or planned, and tells the user what became of them."""

import asyncio
import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._images.transfer import OnProgress
from orch._relative_mounts import archive, filling, shipping
from orch._relative_mounts.classification import Mounts, classify, mounts_of, volume_key, volume_name, written_path
from orch._relative_mounts.filling import FINGERPRINT_LABEL, DirectoryUpload
from orch._relative_mounts.local_files import FileChangedError, is_file
from orch._services import Services
from orch._teams import Teams
from orch._volumes import Volumes
from orch_compose.loaded_stack import LoadedStack, RelativeMount
from orch_model.access.teams import starts_with_team
from orch_model.labels import DIRECTORY_LABEL, NAMESPACE_LABEL
from orch_model.volumes.drivers import is_local_driver
from orch_model.volumes.protection import is_protected
from orch_proto.control_pb2 import CHANGE_KIND_CREATE, ObjectChange, PlanStackResponse
from orch_proto.node_pb2 import LocalVolume
from orch_proto.specs_pb2 import StackSpec, VolumeSpec
from orch_proto.types_pb2 import (
    MOUNT_TYPE_BIND,
    MOUNT_TYPE_VOLUME,
    OBJECT_KIND_SERVICE,
    OBJECT_KIND_VOLUME,
    VOLUME_COPY_STATE_UNSPECIFIED,
    VOLUME_COPY_STATE_UNUSED,
    Mount,
)
from orch_rpc.errors import FailedPrecondition, InvalidArgument

#: The highest user or group ID in a task's user namespace.
_LAST_MAPPED_ID: Final = 65535


@dataclass
class Replacement:
    """A stack whose relative mounts have been replaced, and what is left to do and to say about them."""

    stack: LoadedStack
    #: The copies of the cluster's volumes that have data or have been used.
    copies: Sequence[LocalVolume] = ()
    #: The local directory of each volume that the deploy must create, by the volume's name.
    new_volumes: dict[str, str] = field(default_factory=dict)
    #: Pairs of a service's name and a sentence for its `ObjectChange.compose_differences`.
    differences: list[tuple[str, str]] = field(default_factory=list)
    #: The images with shipped content that the stack mounts.
    images: list[shipping.ShippedImage] = field(default_factory=list)
    notices: list[Notice] = field(default_factory=list)

    def explain(self, changes: Iterable[ObjectChange]) -> None:
        """Adds the differences from Compose to the changes of a plan or a deploy."""
        for change in changes:
            if change.kind == OBJECT_KIND_SERVICE:
                sentences = (text for service, text in self.differences if service == change.name)
                change.compose_differences.extend(dict.fromkeys(sentences))
            elif change.kind == OBJECT_KIND_VOLUME and change.name in self.new_volumes:
                change.change = CHANGE_KIND_CREATE  # The leader takes a volume that was just filled for an old one.

    async def confirm_uploads(
        self, plan: PlanStackResponse, confirm: Callable[[Sequence[DirectoryUpload]], bool] | None
    ) -> list[DirectoryUpload]:
        """Returns the uploads that create the new volumes, once `confirm` has accepted those that are not empty."""
        spec = self.stack.spec
        planned = [filling.planned_upload(volume, path, plan) for volume, path in self.new_volumes.items()]
        uploads = [await filling.measured(upload) for upload in planned]
        with_files = [upload for upload in uploads if upload.size_bytes is not None]
        if with_files and confirm is not None and not confirm(with_files):
            raise FailedPrecondition(f"cannot deploy stack {spec.name}", "copying its directories was not confirmed")
        return uploads

    async def upload(self, connection: Connection, uploads: Sequence[DirectoryUpload], on_progress: OnProgress) -> None:
        """Uploads the shipped images, and then creates the new volumes from their directories."""
        await shipping.upload(connection, self.images, on_progress)
        volumes = {volume.annotations.name: volume for volume in self.stack.spec.volumes}
        for upload in uploads:
            await filling.fill(connection, upload, volumes[upload.volume], on_progress)


async def replace_relative_mounts(connection: Connection, loaded: LoadedStack) -> Replacement:
    """Returns a copy of a stack in which secrets, images and volumes replace the relative mounts. Nothing is changed.

    Raises:
        InvalidArgument: a source cannot be used.
    """
    if not loaded.relative_mounts:
        return Replacement(loaded, differences=_absolute_path_differences(loaded))
    services = await Services(connection).list(stack=loaded.spec.name)
    deployed = mounts_of(service.spec for service in services if not service.pending_delete)
    files = {mount.path for mount in loaded.relative_mounts if await asyncio.to_thread(is_file, mount.path)}
    has_directories = any(mount.path not in files for mount in loaded.relative_mounts)
    copies = list(filter(_is_used, await Volumes(connection).list())) if has_directories else []
    result = await asyncio.to_thread(_replace, loaded, deployed, files, copies)
    result.notices += await _unmapped_owner_warnings(connection, loaded, files)
    for notice in result.notices:
        connection.on_notice(notice)
    return result


async def _unmapped_owner_warnings(connection: Connection, loaded: LoadedStack, files: set[str]) -> list[Notice]:
    """Returns a warning for each mounted directory whose owner does not exist in the user namespace of a team's tasks.

    Accounts from LDAP or a cloud's login service have such IDs. Even root in a task then counts as "other" there.
    """
    directories = sorted({mount.path for mount in loaded.relative_mounts} - files)
    unmapped = [path for path in directories if await asyncio.to_thread(_has_unmapped_owner, path)]
    teams = [summary.team for summary in await Teams(connection).list()] if unmapped else []
    if not any(team.userns and starts_with_team(loaded.spec.name, team.name) for team in teams):
        return []
    why = f"its owner or group has an ID above {_LAST_MAPPED_ID}, which their user namespace does not have"
    advice = "give it a lower owner and group with chown -R before the first deploy, or use a named volume"
    return [
        Notice(f"the tasks may be unable to use {written_path(loaded, path)}", why, advice, is_warning=True)
        for path in unmapped
    ]


def _has_unmapped_owner(path: str) -> bool:
    with suppress(OSError):  # A missing directory is created for root.
        status = os.stat(path)
        return max(status.st_uid, status.st_gid) > _LAST_MAPPED_ID
    return False


def _is_used(copy: LocalVolume) -> bool:
    return not copy.is_empty or copy.state not in (VOLUME_COPY_STATE_UNSPECIFIED, VOLUME_COPY_STATE_UNUSED)


def _replace(loaded: LoadedStack, deployed: Mounts, files: set[str], copies: Sequence[LocalVolume]) -> Replacement:
    spec = StackSpec()
    spec.CopyFrom(loaded.spec)
    result = Replacement(loaded._replace(spec=spec), copies, differences=_absolute_path_differences(loaded))
    classes = classify(loaded, deployed, files, {copy.name for copy in copies})
    spec_mounts = mounts_of(spec.services)
    for mount, source in classes.bound.items():
        spec_mounts[mount.service, mount.target].source = source
        # While one service has the bind mount, the others would get it again.
        services = " ".join(sorted({other.service for other in classes.bound} & {name for name, _ in deployed}))
        text = (
            f"{written_path(loaded, mount.path)} stays a bind mount of {source} on the node, as it was deployed. "
            f"To copy it from this machine instead, without the node's files, {_recreation_advice(services)}."
        )
        result.differences.append((mount.service, text))
    for directory, mounts in classes.in_volumes.items():
        volume = _volume_spec(loaded, directory, mounts[0])
        _mount_volume(result, volume, directory, mounts)
        is_mounted = any(mount.source == volume.annotations.name for mount in deployed.values())
        _describe_volume(result, volume, directory, mounts, is_mounted=is_mounted)
    shipment = shipping.ship(result.stack, classes.shipped)
    result.images = shipment.images
    result.differences += shipment.differences
    result.notices += shipment.warnings
    return result


def _volume_spec(stack: LoadedStack, directory: str, mount: RelativeMount) -> VolumeSpec:
    """Returns the spec of a directory's volume, with the settings that the stack file declares for it, if any."""
    key, name = volume_key(stack, directory), volume_name(stack, directory)
    volume = stack.directory_volume(key)
    if volume.annotations.name != name or volume.driver_options or not is_local_driver(volume.driver):
        what = f"{mount.mark}: cannot use the volume {key} for {written_path(stack, directory)}"
        why = "it is external, or has a name, a driver or driver_opts"
        raise InvalidArgument(what, why, f"remove those keys, or write {key} instead of the path")
    return volume


def _mount_volume(result: Replacement, volume: VolumeSpec, directory: str, mounts: Sequence[RelativeMount]) -> None:
    """Replaces the bind mounts of a directory and of its subdirectories by mounts of its volume."""
    spec, name = result.stack.spec, volume.annotations.name
    is_new = all(copy.name != name for copy in result.copies)
    if is_new:
        result.new_volumes[name] = directory
    if volume not in spec.volumes:
        spec.volumes.append(volume)
    spec_mounts = mounts_of(spec.services)
    for relative in mounts:
        mount = spec_mounts[relative.service, relative.target]
        may_be_missing = mount.bind.create_host_path or mount.bind.create_on_only_node
        if is_new:
            shipping.locate(result.stack, relative)  # This refuses a link that leads out of the project.
        if is_new and not may_be_missing and not os.path.lexists(relative.path):
            advice = "create it, or correct the path"
            raise InvalidArgument(f"{relative.mark}: cannot mount {relative.path}", "it does not exist", advice)
        mount.CopyFrom(Mount(type=MOUNT_TYPE_VOLUME, source=name, target=mount.target, read_only=mount.read_only))
        mount.volume.no_copy = True  # A bind mount gets nothing from the image either.
        mount.volume.labels.update({NAMESPACE_LABEL: spec.name, DIRECTORY_LABEL: written_path(result.stack, directory)})
        if relative.path != directory:
            mount.volume.subpath = os.path.relpath(relative.path, directory).replace(os.sep, "/")


def _describe_volume(
    result: Replacement, volume: VolumeSpec, directory: str, mounts: Sequence[RelativeMount], *, is_mounted: bool
) -> None:
    """Adds the differences and warnings for a directory's volume. `is_mounted` says if deployed services use it."""
    stack, name = result.stack, volume.annotations.name
    path = written_path(stack, directory)
    text = f"{path} is the volume {name} on one node, which is filled only once from this machine."
    if not is_protected(volume):
        declaration = volume_key(stack, directory) + ': {x-orch: {backup: "@daily"}}'
        text += f" If it is only read, add :ro. Otherwise, back it up with `{declaration}` under `volumes`."
    services = {each.service for each in mounts}
    for service in stack.spec.services:
        if service.annotations.name in services:
            result.differences.append((service.annotations.name, text))
            is_global = service.mode.WhichOneof("mode") in ("global", "global_job")
            if is_global or service.task.placement.ignore_volume_location:
                apart = f"On other nodes, its tasks do not share {path}: each node has a volume that starts empty."
                result.differences.append((service.annotations.name, apart))
    if name in result.new_volumes:
        return
    names = " ".join(sorted(services))
    is_whole = any(each.path == directory for each in mounts)
    if not is_mounted:
        removal = f"orch service rm {names} && orch volume rm {name}"
        advice = f"to delete that data and copy {path} instead: {removal}, then deploy again"
        what = f"the data in volume {name} is reused, and {path} is not copied"
        result.notices.append(Notice(what, "the volume already exists", advice, is_warning=True))
    elif is_whole and _is_edited(directory, [copy for copy in result.copies if copy.name == name]):
        advice = "if the services only read the directory, mount it with :ro to ship it with every deploy"
        if all(each.read_only for each in mounts):  # Its last writer has been removed.
            advice = f"to ship it instead, {_recreation_advice(names)}"
        what = f"local edits in {path} were not shipped"
        result.notices.append(Notice(what, f"volume {name} is filled only once", advice, is_warning=True))


def _recreation_advice(services: str) -> str:
    """Returns advice on how to create some services anew, so that their mounts are classified afresh."""
    return f"run `orch service rm {services}` and deploy again; any anonymous volumes then start empty"


def _is_edited(directory: str, copies: Sequence[LocalVolume]) -> bool:
    """Returns whether a local directory has content that differs from what its volume was filled with."""
    filled_with = {copy.labels[FINGERPRINT_LABEL] for copy in copies if FINGERPRINT_LABEL in copy.labels}
    if all(copy.is_empty for copy in copies):  # It may have started empty after the loss of its node.
        filled_with.add("")
    with suppress(OSError, FileChangedError):
        return bool(filled_with) and archive.fingerprint(directory) not in {"", *filled_with}
    return False


def _absolute_path_differences(stack: LoadedStack) -> list[tuple[str, str]]:
    """Returns a difference for each bind mount that seems to mean a path on this machine, such as ``${PWD}/data``."""
    relative = {(mount.service, mount.target) for mount in stack.relative_mounts}
    local = tuple(f"{path}/" for path in (stack.directory, stack.home) if path.strip("/"))
    differences = []
    for (service, target), mount in mounts_of(stack.spec.services).items():
        if mount.type == MOUNT_TYPE_BIND and (service, target) not in relative and f"{mount.source}/".startswith(local):
            text = f"{mount.source} is a bind mount, so the node must have that path."
            path = written_path(stack, mount.source)
            if not path.startswith(".."):
                text += (
                    f" To ship it from this machine, write {path}, "
                    f"and if the service is deployed, {_recreation_advice(service)}."
                )
            differences.append((service, text))
    return differences
