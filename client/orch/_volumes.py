"""The `client.volumes` handle, which manages the volumes on the nodes."""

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
from orch_proto.control_pb2 import NodeResponse, OperationPlan, TransferVolumeRequest, VolumeTransfer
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
    """Manages the volumes on the cluster's nodes. Each node has its own copy of a volume, with its own data.

    A `node` argument is a node's name or ID. A method that calls several nodes raises an error only if all of them
    fail, and otherwise reports failures as notices.
    """

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    async def list(self, *, node: str = "", sizes: bool = False) -> builtins.list[LocalVolume]:
        """Returns the volumes on one node or on all nodes, with one entry for each node's copy.

        The result includes copies that the cluster has on record but that are not on their node's disk
        (``is_missing``). Without `node`, it also includes the recorded copies on unreachable nodes (``is_unseen``).

        Args:
            node: list only this node's volumes.
            sizes: also measure the size of each copy, which takes a long time if it has many files.
        """
        return _volumes(await self._ask(calls.VolumeListCall(sizes=sizes), node))

    async def recorded(self, *, node: str = "") -> builtins.list[LocalVolume]:
        """Returns the volume copies that contain data according to the managers' records, without asking any node."""
        call = NodeCall(volume_list=calls.VolumeListCall(only_recorded=True))
        return _volumes(await ask_nodes(self._connection, call, "list the volumes", node))

    async def backup_policies(self) -> dict[str, BackupPolicy]:
        """Returns the backup policy of each volume that has one, by volume name.

        A name may contain the template ``{{.Task.Slot}}``.
        """
        specs = [record.spec for record in await _Records(self._connection).list()]
        return {spec.annotations.name: spec.backup for spec in specs if spec.HasField("backup")}

    async def inspect(self, name: str, *, node: str = "", sizes: bool = False) -> builtins.list[LocalVolume]:
        """Returns each node's copy of one volume. `node` and `sizes` have the same meaning as in `list`.

        Raises:
            NotFound: no node has the volume.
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
        """Creates a volume on a node unless it already exists there, and returns the volume.

        Args:
            name: the volume's name. If it is empty, the volume is anonymous and gets a random name.
            driver: the volume driver. Only ``local`` exists.
            labels: the volume's labels.
            options: the driver options ``type``, ``device`` and ``o``, to mount a file system such as NFS.
            node: the node on which to create the volume. The default is the connected manager's node.
            has_data: treat this copy as the volume's data, so that tasks that mount the volume run on `node`. It has no
                effect without `node`.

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
        """Deletes the anonymous volumes that no task uses, with their data, and returns the result for each node.

        Args:
            named: also delete the named volumes that no service mounts.
            only: delete only the volumes that match this filter.
            node: prune only this node, instead of all ready nodes.
        """
        call = NodeCall(volume_prune=calls.VolumePruneCall(all=named, filter=only))
        responses = await call_nodes(self._connection, call, "remove unused volumes", node)
        return [NodeResult(each.node_id, each.node_hostname, each.result.volume_prune) for each in responses]

    async def remove(
        self, name: str, *, missing_ok: bool = False, node: str = "", even_if_kept: bool = False
    ) -> builtins.list[str]:
        """Deletes a volume and its data from one node or from all nodes.

        Without `node`, nothing is deleted if a task on any node uses the volume. If the volume has a lost copy, the
        call only abandons that copy, so that the volume's tasks can start without its data, and keeps the other copies.

        Args:
            name: the volume's name.
            missing_ok: succeed if the volume does not exist.
            node: delete only this node's copy.
            even_if_kept: with `node`, also delete a diverged or orphaned copy, which may have the newest data.

        Returns:
            The host names of the unreachable nodes, which may still have a copy.

        Raises:
            NotFound: no reachable node has the volume.
            FailedPrecondition: the volume is in use, a copy is diverged or orphaned, or a node failed to remove its
                copy.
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
        """Exports a volume as a tar archive, and yields the archive in chunks.

        The archive is complete only if the iteration ends without an error. A notice warns if a task can write to the
        volume during the export.

        Args:
            name: the volume's name.
            source: the node whose copy to read. Required if the volume has several copies.
            replaces: the name of an earlier archive that you will replace with this archive, once it is complete.
            on_progress: called with each progress report.

        Raises:
            NotFound: no node has the volume.
            FailedPrecondition: the volume has several copies or has driver options, or `replaces` is set and the copy
                is not the one in use.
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
        """Creates a volume from a tar archive, or replaces an existing volume's content with the archive.

        If the archive is invalid, nothing is changed.

        Args:
            name: the volume's name.
            archive: an open tar file or its chunks. It may be compressed.
            node: where to put the data. The default is the volume's node, or for a new volume the connected manager's
                node.
            replaces: the node whose copy the imported copy replaces. Required if the volume has several copies and none
                of them is on `node`.
            force: replace existing data. The tasks that mount the volume are stopped and started again.
            on_progress: called with each progress report.

        Raises:
            InvalidArgument: the archive is incomplete, malformed or malicious.
            FailedPrecondition: the volume is in use or not empty, and `force` is not set.
            ResourceExhausted: the node lacks disk space.
        """
        start = VolumeTransfer(kind=VolumeTransfer.KIND_IMPORT, name=name, source=replaces, target=node, force=force)
        return (await results(self._connection, start, f"import volume {name}", on_progress, archive))[0]

    async def move(
        self,
        name: str,
        node: str,
        *,
        source: str = "",
        force: bool = False,
        confirmed: Sequence[str] = (),
        on_progress: OnProgress = None,
    ) -> builtins.list[calls.TransferredVolume]:
        """Moves a volume to another node, together with the tasks that mount it.

        The call stops those tasks, copies the data, and waits until the tasks run on the new node. The old copy is
        kept. If a change of leader interrupts the move, it is retried. If the move fails, the tasks start again
        automatically. Cancelling this call does not cancel the move; see `Operations`.

        Args:
            name: the volume's name. Any other volumes that its tasks mount are moved with it.
            node: the node to move the volume to.
            source: the node whose copy to move. Required if the volume has several copies.
            force: replace data that the volume already has on `node`. A stale copy is replaced even without `force`,
                and a diverged or orphaned copy is never replaced.
            confirmed: the volumes of a plan that you have seen. If given, no other volume may be changed.
            on_progress: called with each progress report.

        Returns:
            The volumes that were moved. The list is empty if the volume was already on the node.

        Raises:
            NotFound: no node has the volume.
            FailedPrecondition: the tasks that mount the volume cannot run on the node, or it has several copies.
            ResourceExhausted: the node lacks disk space.
            Unavailable: a node is unreachable, or the move was interrupted.
        """
        start = VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name=name, source=source, target=node, force=force)
        start.confirmed_volumes.extend(confirmed)
        return await results(self._connection, start, f"move volume {name}", on_progress)

    async def plan_move(self, name: str, node: str, *, source: str = "", force: bool = False) -> OperationPlan:
        """Previews `move` without changing anything, and returns what it would do."""
        start = VolumeTransfer(kind=VolumeTransfer.KIND_MOVE, name=name, source=source, target=node, force=force)
        return await self._plan(start, f"plan the move of volume {name}")

    async def restore(
        self,
        name: str,
        *,
        at: int = 0,
        new_name: str = "",
        node: str = "",
        confirmed: Sequence[str] = (),
        on_progress: OnProgress = None,
    ) -> builtins.list[calls.TransferredVolume]:
        """Restores a volume from a backup, and restarts the tasks that mount it.

        The data that the backup replaces is kept. Cancelling this call does not cancel the restore; see `Operations`.

        Args:
            name: the volume's name. Volumes that were backed up together with it are restored too, from the same point
                in time.
            at: use the newest backup that is not later than this time, given in Unix milliseconds and compared to the
                second. 0 selects the newest backup.
            new_name: restore into a new volume with this name, and leave all existing volumes unchanged.
            node: where to put the data. The default is the volume's node if that is up, or else a node on which the
                volume's tasks may run.
            confirmed: the volumes of a plan that you have seen. If given, no other volume may be changed.
            on_progress: called with each progress report.

        Returns:
            The restored volumes. The previous data of each is in the volume ``kept_as``, or on the node ``source``.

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
        start.confirmed_volumes.extend(confirmed)
        return await results(self._connection, start, f"restore volume {name}", on_progress)

    async def plan_restore(self, name: str, *, at: int = 0, node: str = "") -> OperationPlan:
        """Previews `restore` without changing anything, and returns what it would do.

        The preview does not detect a damaged backup or a lack of disk space.
        """
        start = VolumeTransfer(kind=VolumeTransfer.KIND_RESTORE, name=name, target=node, at_unix_ms=at)
        return await self._plan(start, f"plan the restore of volume {name}")

    async def fail_over(
        self,
        name: str,
        *,
        snapshot_id: str = "",
        force: bool = False,
        skip_move: bool = False,
        confirmed: Sequence[str] = (),
        on_progress: OnProgress = None,
    ) -> builtins.list[calls.TransferredVolume]:
        """Fails a volume over to its standby, the replica on another node, and moves the tasks that mount it there.

        If the volume's node is still reachable, the failover is an ordinary move and loses no data. Otherwise, the
        writes since the standby's last snapshot are lost, which you must accept with `snapshot_id` or `force`.

        Args:
            name: the volume's name. The other volumes in the same snapshot fail over with it.
            snapshot_id: accept the data loss only if the standby has this snapshot, from `plan_failover`.
            force: accept the data loss with whichever snapshot the standby has.
            skip_move: use the snapshot even if the volume's node is reachable, as after `SourceUnreadable`.
            confirmed: the volumes of a plan that you have seen. If given, no other volume may be changed.
            on_progress: called with each progress report.

        Returns:
            The volumes that failed over. If writes were lost, each has a ``backup_time_unix_ms``, and its old copy on
                the node ``source`` is marked as diverged.

        Raises:
            NotFound: there is no such volume.
            FailedPrecondition: the volume has no standby on a node that is up, or the data loss was not accepted.
            SourceUnreadable: the move has failed, because the volume's node cannot read the data.
            Unavailable: the failover was interrupted.
        """
        start = VolumeTransfer(kind=VolumeTransfer.KIND_FAILOVER, name=name, snapshot_id=snapshot_id, force=force)
        start.skip_move = skip_move
        start.confirmed_volumes.extend(confirmed)
        return await results(self._connection, start, f"fail over volume {name}", on_progress)

    async def plan_failover(self, name: str, *, skip_move: bool = False) -> OperationPlan:
        """Previews `fail_over` without changing anything, and returns what it would do.

        The plan has a ``snapshot_id`` if writes may be lost.
        """
        start = VolumeTransfer(kind=VolumeTransfer.KIND_FAILOVER, name=name, skip_move=skip_move)
        return await self._plan(start, f"plan the failover of volume {name}")

    async def _plan(self, start: VolumeTransfer, action: str) -> OperationPlan:
        with rpc_errors(action):
            request = TransferVolumeRequest(start=start)
            return await self._connection.control.PlanOperation(request, timeout=TARGET_TIMEOUT_S)

    async def _ask(self, call: calls.VolumeListCall, node: str) -> builtins.list[NodeResponse]:
        return await call_nodes(self._connection, NodeCall(volume_list=call), "list the volumes", node)

    async def _remove_copy(self, name: str, node: str, *, names_copy: bool = False) -> bool:
        """Deletes one node's copy of a volume, and returns whether the node had a copy.

        `names_copy` states that the user has selected this very copy, which permits deleting a diverged or orphaned
        copy.
        """
        call = NodeCall(volume_remove=calls.VolumeRemoveCall(name=name, names_copy=names_copy))
        action = f"remove the volume {name}"
        (response,) = await ask_nodes(self._connection, call, action, node)
        error = response.result.error
        if error.code == Unavailable.code.name:
            name_of_node = response.node_hostname or node
            advice = f"repeat the command when it is back; if it is lost for good: orch node rm --force {name_of_node}"
            raise Unavailable(f"cannot {action}", f"node {name_of_node} is unreachable", advice)
        # An invalid name also means that there is no such volume.
        is_absent = error.code in (NotFound.code.name, InvalidArgument.code.name)
        if error.code and not is_absent:
            raise from_call_error(error.code, error.message)
        return not error.code


class _Records(Objects[Volume]):
    """Accesses the `Volume` objects in the cluster's store, which record settings such as driver options."""

    _type = Volume

    async def remove_unless_in_stack(self, name: str) -> None:
        for record in await self.list(name=name):
            if record.spec.annotations.name == name and not record.stack_id:  # the filter also matches partial names
                with suppress(NotFound, FailedPrecondition):
                    await self._remove(record.id)


def _volumes(responses: Sequence[NodeResponse]) -> list[LocalVolume]:
    """Returns all volumes in the nodes' list responses, each with its node's ID and host name set.

    These values come from the manager's response, because a node could claim to be another node.
    """
    for response in responses:
        for volume in response.result.volume_list.volumes:
            volume.node_id, volume.node_hostname = response.node_id, response.node_hostname
    return [volume for response in responses for volume in response.result.volume_list.volumes]


def _require_unused(copies: Sequence[LocalVolume], what: str) -> None:
    if any(copy.is_locked or copy.activity for copy in copies):
        raise FailedPrecondition(what, "it is being moved or restored", "try again when that has finished")
    if tasks := [f"{task} on node {copy.node_hostname}" for copy in copies for task in copy.used_by]:
        why = f"it is used by {first_few(tasks, _TASKS_SHOWN)}"
        raise FailedPrecondition(what, why, "remove the container or service first, or scale it to 0")
