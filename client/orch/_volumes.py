"""The handle for volumes."""

from __future__ import annotations

import builtins
import os
from collections.abc import AsyncGenerator, AsyncIterable, Mapping, Sequence
from contextlib import aclosing, suppress
from typing import BinaryIO, Final

from orch._backups import TARGET_TIMEOUT_S
from orch._cluster import ClusterHandle
from orch._connection.connection import Connection
from orch._connection.notices import Notice
from orch._images.transfer import OnProgress
from orch._node_calls import NodeResult, ask_nodes, call_nodes
from orch._nodes import Nodes
from orch._objects import Objects
from orch._volume_transfers import outputs, results
from orch_model.volumes.copies import keep_refusal, must_keep
from orch_model.volumes.drivers import ANONYMOUS_LABEL, LOCAL, is_local_driver
from orch_model.volumes.policies import misspelt_labels
from orch_proto import node_pb2 as calls
from orch_proto.backups_pb2 import BackupPolicy
from orch_proto.control_pb2 import NodeResponse, RestorePlan, TransferVolumeRequest, VolumeTransfer
from orch_proto.node_pb2 import LocalVolume, NodeCall
from orch_proto.objects_pb2 import Volume
from orch_proto.types_pb2 import VOLUME_COPY_STATE_LOST
from orch_rpc.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    OrchError,
    Unavailable,
    from_call_error,
    rpc_errors,
)
from orch_support.text import first_few

#: The maximum number of tasks listed when a volume is in use.
_TASKS_SHOWN: Final = 3
_LIST_ADVICE: Final = "`orch volume ls` lists the volumes"


class Volumes:
    """The volumes on the nodes. Each node has its own copy of a volume, with its own data.

    A `node` argument is a name or ID. If a method asks several nodes, it raises an error only if all of them fail, and
    reports other failures as notices.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def list(self, *, node: str = "", sizes: bool = False) -> builtins.list[LocalVolume]:
        """Returns the copies on one node or on all nodes.

        They include the copies on record that are not on their node's disk (``is_missing``), and without `node`
        those on unreachable nodes (``is_unseen``).

        Args:
            node: only this node.
            sizes: measure them, which takes long if they have many files.
        """
        return _volumes(await self._ask(calls.VolumeListCall(sizes=sizes), node))

    async def recorded(self, *, node: str = "") -> builtins.list[LocalVolume]:
        """Returns the copies with data that the cluster has on record, without asking any node."""
        call = NodeCall(volume_list=calls.VolumeListCall(only_recorded=True))
        return _volumes(await ask_nodes(self._connection, call, "list the volumes", node))

    async def backup_policies(self) -> dict[str, BackupPolicy]:
        """Returns how volumes are backed up, by their names, which may contain ``{{.Task.Slot}}``."""
        specs = [record.spec for record in await _Records(self._connection).list()]
        return {spec.annotations.name: spec.backup for spec in specs if spec.HasField("backup")}

    async def inspect(self, name: str, *, node: str = "", sizes: bool = False) -> builtins.list[LocalVolume]:
        """Returns each node's copy of a volume, like `list`.

        Raises:
            NotFound: no node has it.
        """
        listed = _volumes(await self._ask(calls.VolumeListCall(name=name, sizes=sizes), node))
        if copies := [volume for volume in listed if volume.name == name]:
            return copies
        raise NotFound(f"cannot inspect the volume {name}", "it was not found", _LIST_ADVICE)

    async def create(
        self,
        name: str = "",
        *,
        driver: str = LOCAL,
        labels: Mapping[str, str] | None = None,
        options: Mapping[str, str] | None = None,
        node: str = "",
        has_data: bool = True,
    ) -> LocalVolume:
        """Creates a volume on a node unless it exists, and returns it.

        Args:
            name: its name. Without one, the volume is anonymous and gets a random name.
            driver: only ``local`` exists.
            labels: its labels.
            options: ``type``, ``device`` and ``o``, to mount a file system such as NFS.
            node: the node. The default is the manager's.
            has_data: with `node`, this copy counts as the volume's data, so tasks that mount it run there.

        Raises:
            InvalidArgument: the name, the driver or an option is invalid.
            AlreadyExists: the volume exists with other options.
        """
        if not is_local_driver(driver):
            raise InvalidArgument(f"invalid driver {driver!r}", "orch has no volume plugins", "use the local driver")
        for warning in misspelt_labels(labels or ()):
            self._connection.on_notice(Notice(warning, is_warning=True))
        if not name:
            name = os.urandom(32).hex()
            labels = {**(labels or {}), ANONYMOUS_LABEL: ""}
        create = calls.VolumeCreateCall(name=name, labels=labels, options=options, has_data=has_data and bool(node))
        call = NodeCall(volume_create=create)
        node = node or (await ClusterHandle(self._connection).info()).node_id
        return (await call_nodes(self._connection, call, f"create the volume {name}", node))[0].result.volume_create

    async def prune(
        self, *, named: bool = False, only: calls.PruneFilter | None = None, node: str = ""
    ) -> builtins.list[NodeResult[calls.VolumePruneResult]]:
        """Deletes the anonymous volumes that no task uses, with their data.

        Args:
            named: also delete the named volumes that no service mounts.
            only: delete only the volumes that match.
            node: only this node.
        """
        call = NodeCall(volume_prune=calls.VolumePruneCall(all=named, filter=only))
        responses = await call_nodes(self._connection, call, "remove unused volumes", node)
        return [NodeResult(each.node_id, each.node_hostname, each.result.volume_prune) for each in responses]

    async def remove(
        self, name: str, *, missing_ok: bool = False, node: str = "", even_if_kept: bool = False
    ) -> builtins.list[str]:
        """Deletes a volume and its data from one node, or from all nodes unless a task on any of them uses it.

        If the volume is lost, it only gives that data up, so that its tasks start without it. Other
        copies stay.

        Args:
            name: the volume.
            missing_ok: succeed if it does not exist.
            node: only this node.
            even_if_kept: with `node`, also delete a diverged or orphaned copy, which may have the newest data.

        Returns:
            The host names of the unreachable nodes. They may still have a copy.

        Raises:
            NotFound: no reachable node has it.
            FailedPrecondition: it is in use, a copy is diverged or orphaned, or a node failed to remove it.
        """
        what = f"cannot remove the volume {name}"
        if node:
            if not await self._remove_copy(name, node, names_copy=even_if_kept) and not missing_ok:
                raise NotFound(what, f"node {node} does not have it", _LIST_ADVICE)
            return []
        responses = await self._ask(calls.VolumeListCall(name=name), "")
        # The manager answers for an unreachable node from its records, with copies that are marked as unseen.
        responded = {
            each.node_id for each in responses if not any(v.is_unseen for v in each.result.volume_list.volumes)
        }
        nodes = await Nodes(self._connection).list()
        silent = sorted(each.description.hostname or each.id for each in nodes if each.id not in responded)
        known = [volume for volume in _volumes(responses) if volume.name == name]
        copies = [volume for volume in known if not volume.is_unseen]
        if not known and not missing_ok:
            raise NotFound(what, "no reachable node has it" if silent else "no node has it", _LIST_ADVICE)
        lost = [volume for volume in known if volume.state == VOLUME_COPY_STATE_LOST]
        if lost and lost != known:
            self._connection.on_notice(Notice(f"only the lost copy of {name} is given up", advice=_LIST_ADVICE))
            known = copies = lost
        _require_unused(copies, what)
        for copy in known:
            if must_keep(copy.state):
                raise FailedPrecondition(what, *keep_refusal(name, copy.node_hostname or copy.node_id, copy.state))
        failures = []
        for copy in copies:
            try:
                await self._remove_copy(name, copy.node_id)
            except OrchError as error:
                failures.append(f"node {copy.node_hostname}: {error}")
        if failures:
            raise FailedPrecondition(what, "; ".join(failures), "`orch volume ls` shows the remaining copies")
        if not silent and not lost:
            await _Records(self._connection).remove_unless_in_stack(name)
        return silent

    async def export(
        self, name: str, *, source: str = "", replaces: str = "", on_progress: OnProgress = None
    ) -> AsyncGenerator[bytes]:
        """Yields the chunks of a tar archive of a volume. It is complete only if the iteration ends without an error.

        A notice warns if a task can write to the volume meanwhile.

        Args:
            name: the volume.
            source: the node whose copy to read. Required if there are several.
            replaces: the name of an earlier archive that you will replace with this one, once it is complete.
            on_progress: receives the progress.

        Raises:
            NotFound: no node has it.
            FailedPrecondition: it has several copies or driver options, or `replaces` is set for a copy out of use.
            Unavailable: the node is unreachable, or the export was interrupted.
        """
        start = VolumeTransfer(kind=VolumeTransfer.KIND_EXPORT, name=name, source=source, replaced_archive=replaces)
        async with aclosing(outputs(self._connection, start, f"export volume {name}", on_progress)) as messages:
            async for output in messages:
                if output.data:
                    yield output.data

    async def import_archive(
        self,
        name: str,
        archive: BinaryIO | AsyncIterable[bytes],
        *,
        node: str = "",
        replaces: str = "",
        force: bool = False,
        on_progress: OnProgress = None,
    ) -> calls.TransferredVolume:
        """Creates a volume from a tar archive, or replaces its content. A bad archive changes nothing.

        Args:
            name: the volume.
            archive: an open file or its chunks. It may be compressed.
            node: where to put the data. The default is the volume's node, or for a new volume the manager's.
            replaces: the node whose copy the new one replaces. Required if there are several and `node` has none.
            force: replace existing data. The tasks that use it are stopped and started again.
            on_progress: receives the progress.

        Raises:
            InvalidArgument: the archive is incomplete, malformed or hostile.
            FailedPrecondition: the volume is in use or not empty, and `force` is not set.
            ResourceExhausted: the node lacks disk space.
        """
        start = VolumeTransfer(kind=VolumeTransfer.KIND_IMPORT, name=name, source=replaces, target=node, force=force)
        return (await results(self._connection, start, f"import volume {name}", on_progress, archive))[0]

    async def move(
        self, name: str, node: str, *, source: str = "", force: bool = False, on_progress: OnProgress = None
    ) -> builtins.list[calls.TransferredVolume]:
        """Stops the tasks that mount a volume, copies it to another node, and waits until they run there.

        The old copy stays.

        It is repeated after an election. If it fails or is cancelled, the tasks start again automatically.

        Args:
            name: the volume. The other volumes of the tasks that mount it move with it.
            node: the node to move it to.
            source: the node whose copy to move. Required if there are several.
            force: replace data that the volume has on `node`. A stale copy is replaced without it, and a
                diverged or orphaned one never.
            on_progress: receives the progress.

        Returns:
            The volumes that moved. There are none if it was already on the node.

        Raises:
            NotFound: no node has it.
            FailedPrecondition: the tasks that mount it cannot run on the node, or it has several copies.
            ResourceExhausted: the node lacks disk space.
            Unavailable: a node is unreachable, or the move was interrupted.
        """
        start = VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name=name, source=source, target=node, force=force)
        return await results(self._connection, start, f"move volume {name}", on_progress)

    async def restore(
        self, name: str, *, at: int = 0, new_name: str = "", node: str = "", on_progress: OnProgress = None
    ) -> builtins.list[calls.TransferredVolume]:
        """Brings a volume back from the backup target, and restarts the tasks that mount it.

        The data that it replaces is kept.

        Args:
            name: the volume. Those that were saved together with it are restored too, from the same moment.
            at: use the newest backup that is not later than this second, in Unix milliseconds. 0: the newest of all.
            new_name: fill a new volume with this name, and change no other.
            node: where to put the data. The default is the volume's node if that is up, or one that is eligible for its
                tasks.
            on_progress: receives the progress.

        Returns:
            The restored volumes. Their earlier data is in the volume ``kept_as``, or on the node ``source``.

        Raises:
            NotFound: there is no such backup.
            AlreadyExists: `new_name` is taken.
            FailedPrecondition: the backup cannot be read, or no node is eligible for the tasks that mount the volume.
            ResourceExhausted: the node lacks disk space.
            Unavailable: the restore was interrupted.
        """
        start = VolumeTransfer(
            kind=VolumeTransfer.KIND_RESTORE, name=name, target=node, at_unix_ms=at, new_name=new_name
        )
        return await results(self._connection, start, f"restore volume {name}", on_progress)

    async def plan_restore(self, name: str, *, at: int = 0) -> RestorePlan:
        """Returns what `restore` would do. Only that finds a damaged backup or a lack of disk space."""
        start = VolumeTransfer(kind=VolumeTransfer.KIND_RESTORE, name=name, at_unix_ms=at)
        request = TransferVolumeRequest(start=start)
        with rpc_errors(f"plan the restore of volume {name}"):
            return await self._connection.control.PlanRestore(request, timeout=TARGET_TIMEOUT_S)

    async def fail_over(
        self, name: str, *, snapshot_id: str = "", force: bool = False, on_progress: OnProgress = None
    ) -> builtins.list[calls.TransferredVolume]:
        """Switches a volume, and the tasks that mount it, to its standby.

        If its node answers, this is a move, and loses nothing.

        Otherwise the writes after the standby's snapshot will be missing, which needs `snapshot_id` or `force`.

        Args:
            name: the volume. The others in its snapshot switch with it.
            snapshot_id: accept this snapshot, from `plan_failover`, and no other.
            force: accept whichever snapshot the standby has.
            on_progress: receives the progress.

        Returns:
            The volumes. After a loss they have a ``backup_time_unix_ms``, and the copy on ``source`` is diverged.

        Raises:
            NotFound: there is no such volume.
            FailedPrecondition: it has no standby on a node that is up, or the loss was not accepted.
            Unavailable: the failover was interrupted.
        """
        start = VolumeTransfer(kind=VolumeTransfer.KIND_FAILOVER, name=name, snapshot_id=snapshot_id, force=force)
        return await results(self._connection, start, f"fail over volume {name}", on_progress)

    async def plan_failover(self, name: str) -> RestorePlan:
        """Returns what `fail_over` would do. It has a ``snapshot_id`` if writes may be lost."""
        request = TransferVolumeRequest(start=VolumeTransfer(kind=VolumeTransfer.KIND_FAILOVER, name=name))
        with rpc_errors(f"plan the failover of volume {name}"):
            return await self._connection.control.PlanRestore(request, timeout=TARGET_TIMEOUT_S)

    async def _ask(self, call: calls.VolumeListCall, node: str) -> builtins.list[NodeResponse]:
        return await call_nodes(self._connection, NodeCall(volume_list=call), "list the volumes", node)

    async def _remove_copy(self, name: str, node: str, *, names_copy: bool = False) -> bool:
        """Removes a node's copy, and returns whether it had one."""
        call = NodeCall(volume_remove=calls.VolumeRemoveCall(name=name, names_copy=names_copy))
        action = f"remove the volume {name}"
        (response,) = await ask_nodes(self._connection, call, action, node)
        error = response.result.error
        if error.code == Unavailable.code.name:
            name_of_node = response.node_hostname or node
            advice = f"repeat the command when it is back; if it is lost for good: orch node rm --force {name_of_node}"
            raise Unavailable(f"cannot {action}", f"node {name_of_node} is unreachable", advice)
        is_absent = error.code in (NotFound.code.name, InvalidArgument.code.name)  # no volume has an invalid name
        if error.code and not is_absent:
            raise from_call_error(error.code, error.message)
        return not error.code


class _Records(Objects[Volume]):
    """What the cluster stores about volumes, such as their driver options."""

    _type = Volume

    async def remove_unless_in_stack(self, name: str) -> None:
        for record in await self.list(name=name):
            if record.spec.annotations.name == name and not record.stack_id:  # the filter also matches partial names
                with suppress(NotFound, FailedPrecondition):
                    await self._remove(record.id)


def _volumes(responses: Sequence[NodeResponse]) -> list[LocalVolume]:
    """Returns the listed volumes. The manager names their nodes, because a node could claim to be another."""
    for response in responses:
        for volume in response.result.volume_list.volumes:
            volume.node_id, volume.node_hostname = response.node_id, response.node_hostname
    return [volume for response in responses for volume in response.result.volume_list.volumes]


def _require_unused(copies: Sequence[LocalVolume], what: str) -> None:
    if any(copy.is_locked for copy in copies):
        raise FailedPrecondition(what, "it is being moved or restored", "try again when that has finished")
    if tasks := [f"{task} on node {copy.node_hostname}" for copy in copies for task in copy.used_by]:
        why = f"it is used by {first_few(tasks, _TASKS_SHOWN)}"
        raise FailedPrecondition(what, why, "remove the container or service first, or scale it to 0")
