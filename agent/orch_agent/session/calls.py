"""Handles the short request-response calls that a manager sends over the session stream."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from fnmatch import fnmatchcase
from pathlib import Path

from orch_agent.client_threads import run_for_client
from orch_agent.doctor.network_check import NetworkDoctor
from orch_agent.errors import AgentError, RelayFailed
from orch_agent.network.port_conflicts import try_ports
from orch_agent.observability.disk_usage import container_usage, disk_usage
from orch_agent.observability.stats import StatsReader
from orch_agent.observability.usage import UsageRecorder
from orch_agent.packet_client import PacketLink
from orch_agent.volumes.store import InvalidVolumeName, Volume, VolumeError, VolumeInUse, VolumeNotFound, VolumeStore
from orch_images import reference
from orch_images.errors import ImageError, ImageNotFound, InvalidReference
from orch_images.files import tree_bytes
from orch_images.layers.snapshots import Snapshots
from orch_images.model import ImageInfo, write_config
from orch_images.registry.credentials import to_login
from orch_images.registry.errors import NotInRegistry
from orch_images.registry.pull import describe, exposed_ports, resolve
from orch_images.store import ImageStore
from orch_model.nodes import CALLS_AFTER_REMOVALS
from orch_model.prune_filters import is_selected
from orch_model.templates.placeholders import NodeFacts
from orch_model.volumes.anonymous import creator_key, is_anonymous_of
from orch_model.volumes.drivers import ANONYMOUS_LABEL
from orch_proto import node_pb2 as calls
from orch_proto import types_pb2 as types
from orch_support import loggers
from orch_support.cancellation import CancellationGuard

log = loggers.get("calls")


def unix_ms(rfc3339: str) -> int:
    """Converts an RFC 3339 timestamp to Unix milliseconds. Returns 0 if it is not valid."""
    try:
        return int(datetime.fromisoformat(rfc3339).timestamp() * 1000)
    except ValueError:
        return 0


def image_summary(image: ImageInfo, node: NodeFacts, unique_bytes: int = 0) -> calls.ImageSummary:
    """Summarises an image for the control API. An index digest is listed before the manifest digest."""
    by_manifest = f"@{image.manifest_digest}"
    return calls.ImageSummary(
        id=image.id,
        references=sorted(image.references, key=lambda name: name.endswith(by_manifest)),
        created_at_unix_ms=unix_ms(image.created),
        size_bytes=image.size_bytes,
        unique_bytes=unique_bytes,
        platform=_platform(image.config.os, image.config.architecture, image.config.variant),
        node_id=node.id,
        node_hostname=node.hostname,
        labels=dict(image.config.labels),
    )


def call_error(error: Exception) -> calls.CallError:
    """Converts an exception into an error response."""
    match error:
        case ImageNotFound() | NotInRegistry() | VolumeNotFound():
            code = "NOT_FOUND"
        case InvalidReference() | InvalidVolumeName():
            code = "INVALID_ARGUMENT"
        case RelayFailed():
            code = error.code
        case ImageError() | VolumeError() | AgentError():
            code = "FAILED_PRECONDITION"
        case _:
            code = "INTERNAL"
    return calls.CallError(code=code, message=str(error))


class NodeCallHandler:
    """Handles node calls. Those that read the node's stores run in a thread, because they access the disk."""

    def __init__(
        self,
        *,
        node: Callable[[], NodeFacts],
        images: ImageStore,
        volumes: VolumeStore,
        stats: StatsReader,
        usage: UsageRecorder,
        images_in_use: Callable[[], set[str]],
        volume_users: Callable[[str], Sequence[str]],
        snapshots: Snapshots,
        tasks: Callable[[], set[str]],
        wait_for_removals: Callable[[], Awaitable[None]],
        doctor: NetworkDoctor,
        network: PacketLink,
        transfers: Callable[[], Mapping[str, calls.ImageTransfer]],
        serves_routes: Callable[[calls.RoutesServedCall], bool],
    ) -> None:
        self._serves_routes = serves_routes
        self._network = network
        self._transfers = transfers
        self._doctor = doctor
        self._node = node
        self._images = images
        self._volumes = volumes
        self._stats = stats
        self._usage = usage
        self._images_in_use = images_in_use
        self._volume_users = volume_users
        self._snapshots = snapshots
        self._tasks = tasks
        self._wait_for_removals = wait_for_removals

    async def handle(self, call: calls.NodeCall) -> calls.NodeCallResult:
        """Handles a call and returns its result or error."""
        result = calls.NodeCallResult(call_id=call.call_id)
        try:
            with CancellationGuard():
                match call.WhichOneof("call"):
                    case "task_stats":
                        stats = await self._stats.for_tasks(set(call.task_stats.task_ids))
                        result.task_stats.CopyFrom(calls.TaskStatsResult(stats=stats))
                    case "network_examine":
                        result.network_examine.CopyFrom(await self._doctor.run_step(call.network_examine))
                    case "image_transfers":
                        result.image_transfers.CopyFrom(calls.ImageTransfersResult(transfers=self._transfers()))
                    case "routes_served":
                        result.routes_served = self._serves_routes(call.routes_served)
                    case "ports_try":
                        trials = await try_ports(self._network, call.ports_try.ports)
                        result.ports_try.CopyFrom(calls.PortsTryResult(trials=trials))
                    case kind:
                        if kind in CALLS_AFTER_REMOVALS:
                            await self._wait_for_removals()
                        result = await run_for_client(call.client, lambda: self._handle_call(call))
        except Exception as error:
            failure = call_error(error)
            if failure.code == "INTERNAL":
                log.exception("call.failed", error, call=str(call.WhichOneof("call")))  # noqa: PLE1205, TRY401 -- not a standard logger
            return calls.NodeCallResult(call_id=call.call_id, error=failure)
        return result

    def _handle_call(self, call: calls.NodeCall) -> calls.NodeCallResult:
        result = calls.NodeCallResult(call_id=call.call_id)
        match call.WhichOneof("call"):
            case "disk_usage" if call.disk_usage.only_containers:
                result.disk_usage.usages.append(container_usage(self._snapshots, self._tasks()))
            case "disk_usage":
                usages = disk_usage(
                    self._images,
                    self._snapshots,
                    self._volumes,
                    images_in_use=self._images_in_use(),
                    volumes_in_use={volume.name for volume in self._volumes.list() if self._volume_users(volume.name)},
                    running=self._tasks(),
                )
                result.disk_usage.usages.extend(usages)
            case "usage":
                result.usage.CopyFrom(self._usage.answer(call.usage))
            case "image_list":
                usage = self._images.unique_bytes()
                result.image_list.images.extend(
                    image_summary(image, self._node(), usage.get(image.id, 0)) for image in self._images.list()
                )
                result.image_list.SetInParent()
            case "image_inspect":
                image = self._images.resolve(call.image_inspect.reference)
                result.image_inspect.image.CopyFrom(image_summary(image, self._node()))
                tagged_at_unix_ms = self._images.tagged_at_unix_ms(call.image_inspect.reference)
                result.image_inspect.image.tagged_at_unix_ms = tagged_at_unix_ms
                result.image_inspect.chain_ids.extend(image.chain_ids)
                result.image_inspect.config_json = write_config(self._images.document(image))
                layers = [self._images.layers.get(chain_id) for chain_id in image.chain_ids]
                result.image_inspect.layer_bytes.extend(layer.size_bytes if layer else 0 for layer in layers)
            case "image_resolve":
                result.image_resolve.CopyFrom(_resolve(call.image_resolve))
            case "image_remove":
                removal = self._images.remove(
                    call.image_remove.reference, in_use=self._images_in_use(), force=call.image_remove.force
                )
                result.image_remove.untagged.extend(removal.untagged)
                result.image_remove.deleted.extend([removal.deleted_id] if removal.deleted_id else [])
                result.image_remove.SetInParent()
            case "image_tag":
                self._images.tag(call.image_tag.source, call.image_tag.target)
                result.image_tag.SetInParent()
            case "volume_list" | "volume_create" | "volume_prune" | "volume_remove" | "volume_supersede":
                self._handle_volume_call(call, result)
            case kind:
                raise AgentError(f"this node does not support the call {kind}; upgrade it")
        return result

    def _handle_volume_call(self, call: calls.NodeCall, result: calls.NodeCallResult) -> None:
        match call.WhichOneof("call"):
            case "volume_list":
                result.volume_list.CopyFrom(self._list_volumes(call.volume_list))
            case "volume_create":
                result.volume_create.CopyFrom(self._create_volume(call.volume_create))
            case "volume_prune":
                result.volume_prune.CopyFrom(self._prune_volumes(call.volume_prune))
            case "volume_supersede":
                note = call.volume_supersede
                self._volumes.supersede(note.name, note.below, is_kept=note.is_kept)
            case "volume_remove":
                self._check_owner(call.volume_remove)
                self._volumes.remove(
                    call.volume_remove.name, users=self._volume_users, even_if_kept=call.volume_remove.names_copy
                )
                if call.volume_remove.is_local:
                    self._volumes.note_removal(call.volume_remove.name)
                result.volume_remove.SetInParent()

    def _check_owner(self, call: calls.VolumeRemoveCall) -> None:
        if not call.team:
            return
        with suppress(VolumeNotFound):  # the answer must not reveal another stack's volume
            if is_anonymous_of(call.team, call.name, self._volumes.inspect(call.name).labels):
                return
        raise VolumeNotFound(f"volume {call.name} is not among the anonymous volumes of your containers")

    def _local_volume(self, volume: Volume) -> calls.LocalVolume:
        return calls.LocalVolume(
            name=volume.name,
            driver="local",
            labels=dict(volume.labels),
            created_at_unix_ms=unix_ms(volume.created),
            mountpoint=volume.path,
            damage=volume.damage,
            node_id=self._node().id,
            node_hostname=self._node().hostname,
            used_by=self._volume_users(volume.name),
            is_empty=self._volumes.is_empty(volume.name),
            superseded_below=self._volumes.superseded_below(volume.name),
            is_kept=self._volumes.is_kept(volume.name),
        )

    def _list_volumes(self, call: calls.VolumeListCall) -> calls.VolumeListResult:
        volumes = [
            self._local_volume(volume) for volume in self._volumes.list(call.name) if call.name in ("", volume.name)
        ]
        for volume in volumes if call.sizes else ():
            volume.size_bytes = tree_bytes(Path(volume.mountpoint))
        return calls.VolumeListResult(volumes=volumes, removed=self._volumes.noted_removals())

    def _create_volume(self, call: calls.VolumeCreateCall) -> calls.LocalVolume:
        if call.options:
            raise VolumeError(f"cannot create volume {call.name}: the cluster stores driver options; use a manager")
        if call.is_expected:
            self._volumes.require(call.name, None, self._node().hostname)
        return self._local_volume(self._volumes.ensure(call.name, labels=call.labels))

    def _prune_volumes(self, call: calls.VolumePruneCall) -> calls.VolumePruneResult:
        pruned = calls.VolumePruneResult()
        for volume in self._volumes.list():
            if _is_prunable(volume, call) and not self._volume_users(volume.name):
                size_bytes = tree_bytes(Path(volume.path))
                with suppress(VolumeInUse, VolumeNotFound):
                    self._volumes.remove(volume.name, users=self._volume_users)
                    pruned.deleted.append(volume.name)
                    pruned.freed_bytes += size_bytes
        self._volumes.on_event("prune", "", {"reclaimed": str(pruned.freed_bytes)})
        return pruned


def _is_prunable(volume: Volume, call: calls.VolumePruneCall) -> bool:
    return (
        (call.all or ANONYMOUS_LABEL in volume.labels or bool(creator_key(volume.name)))
        and (not call.team or is_anonymous_of(call.team, volume.name, volume.labels))
        and not volume.damage  # the lost labels might have excluded the volume from pruning
        and is_selected(call.filter, volume.labels, unix_ms(volume.created))
        and not any(fnmatchcase(volume.name, pattern) for pattern in call.keep)
        and (not call.only or any(fnmatchcase(volume.name, pattern) for pattern in call.only))
    )


def _resolve(call: calls.ImageResolveCall) -> calls.ImageResolveResult:
    login = to_login(call.login)
    if not call.describe:
        pinned = resolve(call.reference, login=login)
        ports = exposed_ports(pinned, login) if call.with_ports else ()
        return calls.ImageResolveResult(pinned_reference=pinned, exposed_ports=[port[:32] for port in ports[:256]])
    found, platforms = describe(call.reference, login)
    return calls.ImageResolveResult(
        pinned_reference=f"{reference.parse(call.reference).name}@{found.digest}",
        manifest=calls.ManifestDescriptor(
            digest=found.digest, size_bytes=found.size_bytes, media_type=found.media_type
        ),
        platforms=[_platform(platform.os, platform.architecture, platform.variant) for platform in platforms],
    )


def _platform(system: str, architecture: str, variant: str) -> types.Platform:
    """Returns an image's platform, shortened to fit the limit of its fields. The image may be hostile."""
    return types.Platform(os=system[:64], architecture=architecture[:64], variant=variant[:64])
