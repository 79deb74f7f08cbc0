"""Answers the request-response calls about this node's volumes, such as list, create, prune and remove."""

from collections.abc import Callable
from contextlib import suppress
from fnmatch import fnmatchcase
from pathlib import Path

from orch_agent.errors import RelayFailed
from orch_agent.session.image_calls import unix_ms
from orch_agent.volumes.errors import VolumeError, VolumeInUse, VolumeNotFound
from orch_agent.volumes.store import Volume, VolumeStore
from orch_agent.worker.in_use import InUse
from orch_images.files import TreeMeter
from orch_model.prune_filters import is_selected
from orch_model.templates.placeholders import NodeFacts
from orch_model.volumes.anonymous import creator_key, is_anonymous_of
from orch_model.volumes.drivers import ANONYMOUS_LABEL
from orch_proto import node_pb2 as calls


class VolumeCalls:
    """Lists, creates and removes volumes for clients."""

    def __init__(self, node: Callable[[], NodeFacts], store: VolumeStore, in_use: InUse) -> None:
        self._node = node
        self._store = store
        self._in_use = in_use

    def answer(self, call: calls.NodeCall, result: calls.NodeCallResult, meter: TreeMeter) -> None:
        """Handles a call about volumes, and writes the answer into `result`. Blocks on disk I/O."""
        try:
            self._dispatch(call, result, meter)
        except OSError as error:
            raise VolumeError(f"cannot access its volumes: {error}", "check its disk; see dmesg there") from error

    def _dispatch(self, call: calls.NodeCall, result: calls.NodeCallResult, meter: TreeMeter) -> None:
        match call.WhichOneof("call"):
            case "volume_list":
                result.volume_list.CopyFrom(self._list(call.volume_list, meter))
            case "volume_create":
                result.volume_create.CopyFrom(self._create(call.volume_create))
            case "volume_prune":
                result.volume_prune.CopyFrom(self._prune(call.volume_prune, meter))
            case "volume_mark_stale":
                note = call.volume_mark_stale
                self._store.mark_stale(note.name, note.below, is_kept=note.is_kept)
            case "volume_remove":
                self._remove(call.volume_remove)
                result.volume_remove.SetInParent()

    def _list(self, call: calls.VolumeListCall, meter: TreeMeter) -> calls.VolumeListResult:
        """Returns all volumes on this node, or only the volume that the call names."""
        selected = [volume for volume in self._store.list(call.name) if call.name in ("", volume.name)]
        users = self._in_use.users([volume.name for volume in selected])
        volumes = [self._local_volume(volume, users[volume.name]) for volume in selected]
        if call.sizes:
            for volume, size_bytes in zip(volumes, meter([Path(each.mountpoint) for each in volumes]), strict=True):
                volume.size_bytes = size_bytes
        with_snapshots = []
        with suppress(OSError):  # a damaged pool must not hide the other volumes
            with_snapshots = [name for name in self._store.pool.volumes_with_snapshots() if call.name in ("", name)]
        return calls.VolumeListResult(
            volumes=volumes, removed=self._store.noted_removals(), with_snapshots=with_snapshots
        )

    def _create(self, call: calls.VolumeCreateCall) -> calls.LocalVolume:
        """Creates a volume on this node unless it exists, and returns its description.

        If the call says that the volume is expected to exist, a missing volume is an error instead.
        """
        if call.options:
            raise VolumeError(f"cannot create volume {call.name}: the cluster stores driver options; use a manager")
        if call.is_expected:  # Creating an empty volume would hide the fact that the data is lost.
            self._store.require(call.name, None, self._node().hostname)
        as_subvolume = call.as_subvolume and not self._store.pool.problem()
        volume = self._store.ensure(call.name, labels=call.labels, as_subvolume=as_subvolume)
        return self._local_volume(volume, self._in_use.used_by(volume.name))

    def _prune(self, call: calls.VolumePruneCall, meter: TreeMeter) -> calls.VolumePruneResult:
        """Removes the unused volumes that match the call's filters, and returns their names and the bytes freed."""
        pruned = calls.VolumePruneResult()
        unused = [
            each for each in self._store.list() if _is_prunable(each, call) and not self._in_use.used_by(each.name)
        ]
        try:
            sizes = meter([Path(volume.path) for volume in unused])
        except RelayFailed:  # Volumes with too many files to measure must still be removable.
            sizes = [0] * len(unused)
        for volume, size_bytes in zip(unused, sizes, strict=True):
            with suppress(VolumeInUse, VolumeNotFound):
                self._store.remove(volume.name, mounting_tasks=self._in_use.used_by)
                pruned.deleted.append(volume.name)
                pruned.freed_bytes += size_bytes
        self._store.on_event("prune", "", {"reclaimed": str(pruned.freed_bytes)})
        return pruned

    def _remove(self, call: calls.VolumeRemoveCall) -> None:
        """Removes a volume from this node, and raises `VolumeInUse` if a task or container still uses it."""
        self._check_owner(call)
        self._store.remove(call.name, mounting_tasks=self._in_use.used_by, even_if_kept=call.names_copy)
        if call.is_local:  # no manager knows of this removal yet
            self._store.note_removal(call.name)

    def _check_owner(self, call: calls.VolumeRemoveCall) -> None:
        if not call.team:
            return
        with suppress(VolumeNotFound):  # the answer must not reveal another stack's volume
            if is_anonymous_of(call.team, call.name, self._store.inspect(call.name).labels):
                return
        raise VolumeNotFound(f"volume {call.name} is not among the anonymous volumes of your containers")

    def _local_volume(self, volume: Volume, used_by: list[str]) -> calls.LocalVolume:
        return calls.LocalVolume(
            name=volume.name,
            driver="local",
            labels=dict(volume.labels),
            created_at_unix_ms=unix_ms(volume.created),
            mountpoint=volume.path,
            damage=volume.damage,
            node_id=self._node().id,
            node_hostname=self._node().hostname,
            used_by=used_by,
            is_empty=self._store.is_empty(volume.name),
            stale_below=self._store.stale_below(volume.name),
            is_kept=self._store.is_kept(volume.name),
            is_subvolume=volume.is_subvolume,
            is_missing=volume.is_missing,
        )


def _is_prunable(volume: Volume, call: calls.VolumePruneCall) -> bool:
    is_anonymous = ANONYMOUS_LABEL in volume.labels or bool(creator_key(volume.name))
    if not is_anonymous and not call.all:
        return False
    if call.team and not is_anonymous_of(call.team, volume.name, volume.labels):
        return False
    if volume.damage:
        return False  # the lost labels might have excluded the volume from pruning
    if not is_selected(call.filter, volume.labels, unix_ms(volume.created)):
        return False
    if any(fnmatchcase(volume.name, pattern) for pattern in call.keep):
        return False
    return not call.only or any(fnmatchcase(volume.name, pattern) for pattern in call.only)
