"""The second half of ``orch cluster restore --from``, which runs once the cluster state is restored.

It restores the volumes from their backups and reports the data that remains missing. It is idempotent, because it acts
only on what the cluster still lacks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import orch
from orch_cli.output.transfers import transfer_display
from orch_cli.output.units import format_size, format_time
from orch_model.access.image_scope import ImageScope
from orch_model.images.image_mounts import all_images
from orch_model.services.constraints import constraints_of, unmet_reason
from orch_model.services.modes import is_global, is_standalone
from orch_model.volumes.drivers import stores_data_on_node
from orch_model.volumes.policies import slot_patterns
from orch_proto.node_pb2 import LocalVolume
from orch_proto.objects_pb2 import Node, Service
from orch_proto.types_pb2 import MOUNT_TYPE_BIND, VOLUME_COPY_STATE_CURRENT, VOLUME_COPY_STATE_LOST


class DataRestore:
    """Completes a cluster restore by restoring volumes and image tags, and lists what is still missing.

    `node_id` is the node on which the restored manager runs.
    """

    def __init__(self, cluster: orch.Client, node_id: str) -> None:
        self._cluster = cluster
        self._node_id = node_id
        #: One message for each volume or image that should have been restored, but was not.
        self.failures: list[str] = []
        #: One message for each thing that no backup contains, such as a bind mount or a volume without backups.
        self.gaps: list[str] = []

    async def run(self, *, keeps_nodes: bool) -> None:
        """Restores the image tags and the missing volumes, and fills `failures` and `gaps`.

        Each restored volume is printed. `keeps_nodes` means that the old hosts survived with their files, so services
        and standalone containers are not checked for what was lost with those hosts.
        """
        services = await self._cluster.services.list()
        await self._name_images(services)
        await self._restore_volumes()
        if keeps_nodes:
            return
        nodes = await self._cluster.nodes.list()
        for service in services:
            self.gaps += (f"service {service.spec.annotations.name}: {gap}" for gap in _gaps_of(service, nodes))
        node_ids = {node.id for node in nodes}
        containers = filter(is_standalone, await self._cluster.tasks.list(brief=True))
        for name in sorted({task.service_name for task in containers if task.node_id not in node_ids}):
            self.gaps.append(f"container {name}: its files were on its node; remove it, and run it again")

    async def _name_images(self, services: Sequence[Service]) -> None:
        """Tags the restored images with the names that services use for them, so the next deploy finds them.

        If several services use one name for different images, the most recently updated service wins. An image that no
        node has is added to `failures`.
        """
        for service in sorted(services, key=lambda each: -each.meta.updated_at_unix_ms):
            for source in all_images(service.spec.task.container):
                name, image_id = source.image, source.image_digest
                if not image_id.startswith("sha256:"):
                    continue
                is_id = "@" in name or image_id.startswith((name, f"sha256:{name}"))
                may_assign = not is_id and ImageScope(service.team).refusal(name) is None
                if not await self._has_image(image_id):
                    user = service.spec.annotations.name
                    self.failures.append(f"image {name} of {user}: no node has it; build or load it, and deploy again")
                elif may_assign and not await self._has_image(name):
                    await self._cluster.images.tag(image_id, name)

    async def _has_image(self, reference: str) -> bool:
        try:
            return bool(await self._cluster.images.inspect(reference))
        except orch.NotFound:
            return False

    async def _restore_volumes(self) -> None:
        protected = (await self._cluster.volumes.backup_policies()).keys()
        for name, volume in sorted((await self._absent_volumes()).items()):
            if protected.isdisjoint((name, *slot_patterns(name))):
                self.gaps.append(_without_backup(volume))
                continue
            try:
                await self._restore_volume(volume)
            except orch.OrchError as error:
                self.failures.append(f"volume {name}: {'; '.join(filter(None, (error.why, error.advice))) or error}")

    async def _absent_volumes(self) -> dict[str, LocalVolume]:
        """Returns the volumes whose data is missing after the cluster restore, by name.

        These are the volumes whose node was removed, and the volumes of the old manager that this host has replaced.
        """
        absent = {}
        for volume in await self._cluster.volumes.list():
            is_own = volume.node_id == self._node_id and volume.state == VOLUME_COPY_STATE_CURRENT
            if volume.state == VOLUME_COPY_STATE_LOST or (is_own and volume.is_missing):
                absent[volume.name] = volume
        return absent

    async def _restore_volume(self, volume: LocalVolume) -> None:
        name = volume.name
        absent = await self._absent_volumes()
        if name not in absent:  # It was already restored together with another volume of its backup group.
            return
        backups = await self._cluster.backups.list(name)
        if not backups:
            if volume.last_backup_unix_ms:
                raise orch.NotFound(f"cannot restore {name}", "its backups are missing from the target")
            self.gaps.append(_without_backup(volume))
            return
        in_use = {each.name for each in await self._cluster.volumes.list()} - absent.keys()
        if others := ", ".join(sorted(in_use.intersection(backups[-1].group))):
            why = f"it was saved together with {others}, which has data again"
            advice = f"to replace that too: orch volume restore {name}"
            raise orch.FailedPrecondition(f"cannot restore {name}", why, advice)
        with transfer_display() as show:
            restored = await self._cluster.volumes.restore(name, on_progress=show)
        for each in restored:
            moment = format_time(each.backup_time_unix_ms)
            print(f"Restored {each.name} as of {moment} on {each.target} ({format_size(each.size_bytes)}).", flush=True)
            if each.kept_as:
                print(f"The data that this host had under that name is now in the volume {each.kept_as}.")


def _without_backup(volume: LocalVolume) -> str:
    name = volume.name
    if volume.last_backup_unix_ms:
        moment = format_time(volume.last_backup_unix_ms)
        return f"volume {name}: its backups ended at {moment}; to use the last one: orch volume restore {name}"
    return (
        f"volume {name}: it has no backup, and the tasks that mount it wait; to start them empty: orch volume rm {name}"
    )


def _gaps_of(service: Service, nodes: Sequence[Node]) -> Iterator[str]:
    task = service.spec.task
    if reason := unmet_reason(constraints_of(task), nodes):
        yield f"{reason}; add such a node, or change one with orch node update"
    for mount in task.container.mounts:
        if mount.type == MOUNT_TYPE_BIND and not mount.source.endswith(".sock"):
            yield f"it mounts {mount.source} from its host, which no backup contains"
        elif stores_data_on_node(mount) and (is_global(service) or task.placement.ignore_volume_location):
            yield f"it does not wait for its volume {mount.source}, which starts empty"
