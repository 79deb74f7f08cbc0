"""The second half of ``orch cluster restore --from``, which restores the volumes once the cluster state is back.

It is idempotent, because it acts only on what the cluster still lacks.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

import orch
from orch_cli.errors import note
from orch_cli.output.transfers import transfer_display
from orch_cli.output.units import format_size, format_time
from orch_model.access.image_scope import ImageScope
from orch_model.backups.repositories import volume_of
from orch_model.images.image_mounts import all_images
from orch_model.volumes.operations import is_open
from orch_model.volumes.policies import slot_patterns
from orch_proto import defaults
from orch_proto.node_pb2 import LocalVolume, TransferredVolume
from orch_proto.types_pb2 import VOLUME_COPY_STATE_CURRENT, VOLUME_COPY_STATE_LOST
from orch_support.cancellation import first_error_group

#: The request limit of `VolumeTransfer.confirmed_volumes`.
_CONFIRMED_MAX: Final = 1000


async def absent_volumes(cluster: orch.Client, node_id: str) -> dict[str, LocalVolume]:
    """Returns the volumes whose data is missing after a cluster restore on the node `node_id`, by name.

    These are the volumes whose node was removed, and the volumes of the old manager that this host has replaced.
    """
    absent = {}
    for volume in await cluster.volumes.list():
        is_own = volume.node_id == node_id and volume.state == VOLUME_COPY_STATE_CURRENT
        if volume.state == VOLUME_COPY_STATE_LOST or (is_own and volume.is_missing):
            absent[volume.name] = volume
    return dict(sorted(absent.items()))


async def name_images(cluster: orch.Client) -> list[str]:
    """Tags the restored images with the names that services use for them, so that the next deploy finds them.

    If several services use one name for different images, the most recently updated service wins.

    Returns:
        A message for each image that no node has.
    """
    failures = []
    for service in sorted(await cluster.services.list(), key=lambda each: -each.meta.updated_at_unix_ms):
        for source in all_images(service.spec.task.container):
            name, image_id = source.image, source.image_digest
            if not image_id.startswith("sha256:"):
                continue
            is_id = "@" in name or image_id.startswith((name, f"sha256:{name}"))
            may_assign = not is_id and ImageScope(service.team).refusal(name) is None
            if not await _has_image(cluster, image_id):
                service_name = service.spec.annotations.name
                failures.append(f"No node has the image {name} of {service_name}. Build or load it, and deploy again.")
            elif may_assign and not await _has_image(cluster, name):
                await cluster.images.tag(image_id, name)
    return failures


async def _has_image(cluster: orch.Client, reference: str) -> bool:
    try:
        return bool(await cluster.images.inspect(reference))
    except orch.NotFound:
        return False


class VolumeRestores:
    """Restores the absent volumes that have a backup policy, several at a time.

    A volume with a standby on a surviving node is left alone, because the standby is usually newer than the backup.
    `node_id` is the node on which the restored manager runs.
    """

    def __init__(self, cluster: orch.Client, node_id: str) -> None:
        self._cluster = cluster
        self._node_id = node_id
        self._wanted: set[str] = set()
        self._restored: dict[str, TransferredVolume] = {}
        self._failures: dict[str, str] = {}

    async def run(self) -> dict[str, str]:
        """Restores and prints the volumes. Returns why each of the others could not be restored, by name."""
        await self._wait_for_earlier_restores()
        protected = (await self._cluster.volumes.backup_policies()).keys()
        groups = {volume_of(record.id): record.last.group for record in await self._cluster.backups.records()}
        absent = await absent_volumes(self._cluster, self._node_id)
        in_use = {each.name for each in await self._cluster.volumes.list()} - absent.keys()
        wanted = []
        for name, volume in absent.items():
            if volume.standby_node or protected.isdisjoint((name, *slot_patterns(name))):
                continue
            if others := ", ".join(sorted(in_use.intersection(groups.get(name, ())))):
                why = f"it was saved together with {others}, which has data again"
                self._failures[name] = f"{why}; to restore it anyway: orch volume restore {name}"
            else:
                wanted.append(volume)
        self._wanted = {volume.name for volume in wanted}
        permits = asyncio.Semaphore(defaults.PARALLEL_RESTORES)
        with transfer_display() as show:
            async with first_error_group() as tasks:
                for batch in related_volumes(wanted, groups):
                    tasks.create_task(self._restore_batch(batch, permits, show), name="volume-restore")
        for name, each in sorted(self._restored.items()):
            moment = format_time(each.backup_time_unix_ms)
            print(f"Restored {name} as of {moment} on {each.target} ({format_size(each.size_bytes)}).", flush=True)
            if each.kept_as:
                print(f"The data that this host had under that name is now in the volume {each.kept_as}.")
        return self._failures

    async def _wait_for_earlier_restores(self) -> None:
        """Waits for the restores that an interrupted command has started, because the leader is still running them."""
        for operation in await self._cluster.operations.list():
            if operation.kind == operation.KIND_RESTORE and is_open(operation):
                note(f"Waiting for the restore of {', '.join(operation.volumes)}")
                # If that restore fails, its volumes are still absent and are tried again.
                with transfer_display() as show, suppress(orch.OrchError):
                    await self._cluster.operations.wait(operation.id, on_progress=show)

    async def _restore_batch(
        self, volumes: Sequence[LocalVolume], permits: asyncio.Semaphore, show: Callable[[orch.TransferProgress], None]
    ) -> None:
        async with permits:
            for volume in volumes:
                if volume.name not in self._restored:  # It may have come back with another volume of its group.
                    await self._restore(volume, show)

    async def _restore(self, volume: LocalVolume, show: Callable[[orch.TransferProgress], None]) -> None:
        def show_progress(progress: orch.TransferProgress) -> None:
            # Each volume gets a line of its own for the byte counts. The messages would only repeat the results.
            if progress.counts is not None:
                show(replace(progress, node=volume.name))

        show(orch.TransferProgress(f"Restoring {volume.name}"))
        try:
            # The newest backup can have another group than the restored state knows of, so the leader is told which
            # volumes may change. Asking for a plan first would cost another key derivation for each volume.
            allowed = [volume.name, *sorted(self._wanted - {volume.name})][:_CONFIRMED_MAX]
            restored = await self._cluster.volumes.restore(volume.name, confirmed=allowed, on_progress=show_progress)
            self._restored.update((each.name, each) for each in restored)
        except orch.OrchError as error:
            never_had_backup = isinstance(error, orch.NotFound) and not volume.last_backup_unix_ms
            if not never_had_backup:
                self._failures[volume.name] = "; ".join(filter(None, (error.why, error.advice))) or str(error)
        show(orch.TransferProgress(node=volume.name, is_last=True))


def related_volumes(volumes: Iterable[LocalVolume], groups: Mapping[str, Sequence[str]]) -> list[list[LocalVolume]]:
    """Splits volumes into batches that can be restored independently of each other.

    Volumes share a batch if they were backed up together, or if one replica mounts them. The first volume of a batch
    then decides the node for the others. `groups` has the volumes of each volume's last backup, by name.
    """
    batches: list[tuple[set[str], list[LocalVolume]]] = []
    for volume in volumes:
        links = {volume.name, *groups.get(volume.name, ()), *(f"replica {name}" for name in volume.replicas)}
        members: list[LocalVolume] = []
        for batch in [each for each in batches if not links.isdisjoint(each[0])]:
            batches.remove(batch)
            links |= batch[0]
            members += batch[1]
        batches.append((links, [*members, volume]))
    return [members for _, members in batches]
