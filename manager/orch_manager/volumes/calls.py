"""The manager's part of the calls that list, create, remove and prune volumes on nodes.

The nodes have the data. The store has the volumes' options and policies, and a record of each copy (one node's data for
a volume).
"""

import asyncio
import re
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from fnmatch import fnmatchcase
from functools import partial
from itertools import batched
from typing import Final

from orch_manager.admission import validation
from orch_manager.admission.permissions import TeamPermissions
from orch_manager.admission.quotas import check_quotas
from orch_manager.admission.volume_policies import write_policy_labels
from orch_manager.authorization.ownership import is_name_visible
from orch_manager.clock import IdSource
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.errors import translate_errors
from orch_manager.state.owners import owner_of_new
from orch_manager.state.task_states import node_is_up
from orch_manager.state.volumes.backups import volumes_by_record
from orch_manager.state.volumes.copies import (
    CURRENT,
    DIVERGED,
    LOST,
    OUT_OF_USE,
    copies_of,
    copy_on,
    has_current_copy,
    kept_copies,
    known_state,
    locked_copies,
    lost_copies,
    node_name,
    require_deletable,
    require_room,
)
from orch_manager.state.volumes.copy_changes import record_created, record_restored
from orch_manager.state.volumes.protection import has_standby, is_volume_protected, policies_of, records_of
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_manager.store.transaction import Transaction
from orch_manager.volumes.backups.records import record_removal
from orch_manager.volumes.inventory import VolumeInventory
from orch_manager.volumes.listing import add_failover_troubles, complete_listing, describe, list_lost
from orch_model.access import privileges
from orch_model.services.releases import restorable_specs
from orch_model.volumes.anonymous import anonymous_prefix, creator_key
from orch_model.volumes.copies import loss_advice
from orch_model.volumes.drivers import ANONYMOUS_LABEL, LOCAL, LOCAL_OPTIONS, VOLUME_NAME, FileSystem, options_problem
from orch_model.volumes.operations import locked_volumes
from orch_model.volumes.policies import OFF, POLICY_LABELS
from orch_model.volumes.protection import PROTECTING_LABELS, is_on_btrfs
from orch_proto import defaults
from orch_proto.control_pb2 import FailoverTrouble, NodeResponse
from orch_proto.node_pb2 import LocalVolume, NodeCall, VolumeCreateCall, VolumeListCall, VolumePruneCall
from orch_proto.objects_pb2 import Node, Operation, Service, Stack, Task, Volume, VolumeCopy
from orch_proto.specs_pb2 import VolumeSpec
from orch_proto.types_pb2 import MOUNT_TYPE_VOLUME, Annotations
from orch_rpc.authorization import current_call
from orch_rpc.errors import AlreadyExists, FailedPrecondition, InvalidArgument, PolicyRefusal

_REMOVALS_PER_WRITE: Final = 100  # Batches are small, because each removal may also change the volume's backup record.
#: Docker Compose gives this label to a replacement container, which mounts the anonymous volumes of the old container
#: by their names.
_COMPOSE_REPLACEMENT: Final = "com.docker.compose.replace"


class VolumeCalls:
    """Keeps the store in sync as users create and remove volumes on nodes."""

    def __init__(
        self,
        store: Store,
        calls: NodeCallClient,
        inventory: VolumeInventory,
        ids: IdSource,
        failover_troubles: Callable[[], Sequence[FailoverTrouble]],
    ) -> None:
        self._store = store
        self._calls = calls
        self.inventory = inventory
        self._ids = ids
        self._failover_troubles = failover_troubles

    async def send(self, call: NodeCall, nodes: Sequence[Node]) -> list[NodeResponse]:
        """Sends a call to nodes, and returns their responses.

        A call about volumes is first checked against the store, and completed in place with what the nodes need to
        know, such as the volumes that a prune must keep.

        Raises:
            OrchError: a new volume's options are invalid, are not allowed or differ from the existing ones, or the copy
                to be removed is locked or must be kept.
        """
        await self._prepare(call, nodes)
        failures = await self._protect_kept_copies(call, nodes)
        failed = {response.node_id for response in failures}
        return await self._calls.call_all([node for node in nodes if node.id not in failed], call) + failures

    async def remove_lost_copy(self, call: NodeCall, node: str) -> NodeResponse | None:
        """Handles a call to remove a volume's copy that was lost with a removed node, by deleting its record.

        `node` is the name or ID that the node had. Returns a successful response on that node's behalf, or None for any
        other call, which the caller must then send to the nodes.

        Raises:
            FailedPrecondition: the volume is being restored.
        """
        name = call.volume_remove.name
        if not name or not is_name_visible(self._store, Volume, name) or self._store.find(Node, hostname=node):
            return None
        for copy in lost_copies(self._store, name):
            if node in (copy.node_id, copy.node_name):
                self._check_not_locked(name, self._store.all(Node))
                await self._record_removals({copy.node_id: [name]})
                self._give_up_snapshots(name)
                response = NodeResponse(node_id=copy.node_id, node_hostname=copy.node_name)
                response.result.volume_remove.SetInParent()
                return response
        return None

    async def _protect_kept_copies(self, call: NodeCall, nodes: Sequence[Node]) -> list[NodeResponse]:
        """Keeps a volume removal or prune from deleting diverged or orphaned copies, which may have newer data.

        The nodes are asked to list their volumes first. A removal of such a copy is refused, and a prune gets such
        copies added to its `keep` list. Returns the error responses of the nodes that failed to list their volumes.
        """
        removal = call.volume_remove
        # A team's removal is not checked: teams remove only anonymous volumes, and must learn nothing about other
        # volumes.
        is_removal = call.HasField("volume_remove") and not removal.names_copy and not removal.team
        if not is_removal and not call.volume_prune.all:
            return []
        responses = await self._calls.call_all(nodes, NodeCall(volume_list=VolumeListCall(name=removal.name)))
        for response in responses:
            node_id = response.node_id
            listed = response.result.volume_list.volumes
            if is_removal:
                require_deletable(
                    self._store, f"cannot remove the volume {removal.name}", removal.name, node_id, listed
                )
            else:
                kept = await in_thread(self._store, partial(kept_copies, self._store, node_id, listed))
                call.volume_prune.keep.extend(kept)
        return [response for response in responses if response.result.HasField("error")]

    async def _prepare(self, call: NodeCall, nodes: Sequence[Node]) -> None:
        if call.WhichOneof("call") in ("volume_create", "volume_prune", "volume_remove"):
            with translate_errors("cannot change the volumes"):
                await self._store.read_barrier()  # A new leader may not have applied the latest writes to services yet.
        if call.HasField("volume_prune"):
            call.volume_prune.team = current_call().caller.team
            locked = {name for operation in self._store.all(Operation) for name in locked_volumes(operation)}
            locked |= {copy.volume for copy in locked_copies(self._store)}
            kept = {volume for node in nodes for volume in kept_copies(self._store, node.id)}
            call.volume_prune.keep[:] = self._mounted_patterns(with_rollbacks=True) | locked | kept
            copies = (copy for node in nodes for copy in self._store.find(VolumeCopy, node_id=node.id))
            call.volume_prune.keep.extend(copy.volume for copy in copies if copy.anonymous_path)
            on_btrfs = self._store.find(VolumeCopy, btrfs=True)
            call.volume_prune.keep.extend(copy.volume for copy in on_btrfs if copy.standby.snapshot_id)
        if call.HasField("volume_remove"):
            call.volume_remove.is_local = False
            call.volume_remove.team = current_call().caller.team
            self._check_not_locked(call.volume_remove.name, nodes)
        if call.HasField("volume_create"):
            await self._prepare_creation(call.volume_create, nodes)

    async def complete(self, call: NodeCall, responses: list[NodeResponse], only: Node | None) -> None:
        """Processes the nodes' responses to a call about volumes. Other calls are left alone.

        It records created and removed copies in the store, and adds what the store knows to the responses.

        Args:
            call: the request.
            responses: the nodes' responses, edited in place.
            only: the node that the request names, if any.
        """
        match call.WhichOneof("call"):
            case "volume_list":
                listed = {response.node_id for response in responses if response.result.HasField("volume_list")}
                nodes = [only] if only else self._store.all(Node)
                unasked = [node for node in nodes if node.id not in listed]
                if only and responses:
                    # If the request names one node, report its error instead of falling back to the store's records.
                    unasked = []
                work = partial(complete_listing, self._store, responses, unasked, call.volume_list.name)
                await in_thread(self._store, work)
                add_failover_troubles(responses, self._failover_troubles())
                if only is None:
                    responses += await in_thread(self._store, partial(list_lost, self._store, call.volume_list.name))
            case "volume_create":
                created = [each for each in responses if each.result.HasField("volume_create")]
                for response in created:
                    await self._record_creation(call.volume_create, response.node_id, response.result.volume_create)
                    describe(self._store, response.node_id, response.result.volume_create)
            case "volume_remove":
                name = call.volume_remove.name
                if not call.volume_remove.team:
                    self._accept_missing(name, responses)
                    self._accept_leftover(name, responses)
                removed = {each.node_id: [name] for each in responses if each.result.HasField("volume_remove")}
                had_data = has_current_copy(self._store, name)
                await self._record_removals(removed)
                # Removing only a diverged copy with --node does not mean that the volume's standby should be deleted
                # too.
                if removed and not call.volume_remove.team and (had_data or not call.volume_remove.names_copy):
                    self._give_up_snapshots(name)
            case "volume_prune":
                pruned = [response for response in responses if response.result.HasField("volume_prune")]
                await self._record_removals({each.node_id: [*each.result.volume_prune.deleted] for each in pruned})
                # An interrupted prune may have deleted volumes without recording it.
                check = partial(self.inventory.check, is_pruned=partial(_would_prune, call.volume_prune))
                await self._calls.paced([partial(check, each.node_id) for each in pruned])

    def _give_up_snapshots(self, name: str) -> None:
        """Schedules the deletion of a volume's standby and snapshots, if a removal has left the volume no copies."""
        snapshots = self.inventory.snapshots
        if not copies_of(self._store, name):
            snapshots.delete_all(name, snapshots.nodes_with_snapshots(name))

    def _accept_leftover(self, name: str, responses: list[NodeResponse]) -> None:
        """Lets the removal of a volume succeed on nodes that have only leftover snapshots of it.

        A node has such snapshots if it was down when the volume was removed. Their deletion is scheduled, and the
        node's NOT_FOUND response is changed to a success.
        """
        snapshots = self.inventory.snapshots
        for response in responses:
            is_leftover = response.node_id in snapshots.nodes_with_snapshots(name) and not copies_of(self._store, name)
            if response.result.error.code == "NOT_FOUND" and is_leftover:
                snapshots.delete_all(name, [response.node_id])
                response.result.ClearField("error")
                response.result.volume_remove.SetInParent()

    def _accept_missing(self, name: str, responses: list[NodeResponse]) -> None:
        """Changes a node's NOT_FOUND response to a volume removal into a success, if the store records a copy there.

        The data is already gone, so only the record is left to delete.
        """
        for response in responses:
            if response.result.error.code == "NOT_FOUND" and copy_on(self._store, name, response.node_id):
                response.result.ClearField("error")
                response.result.volume_remove.SetInParent()

    async def remove_anonymous(self, run: Task) -> list[str]:
        """Waits until a removed container is gone, and removes its unused anonymous volumes. Returns any warnings.

        `run` is the container's last task, which identifies the node and the mounts.
        """
        container = run.spec.container
        node = self._store.get(Node, run.node_id)
        call = NodeCall(volume_prune=VolumePruneCall(only=[f"{anonymous_prefix(run.service_id)}*"]))
        if _COMPOSE_REPLACEMENT in container.labels:
            names = (mount.source for mount in container.mounts if mount.type == MOUNT_TYPE_VOLUME)
            call.volume_prune.only.extend(filter(creator_key, names))
        if node is None:
            return []
        if node_is_up(node):
            with closing(self._store.signal(Service)) as signal, suppress(TimeoutError):
                # Wait for at most half of the client's timeout.
                async with asyncio.timeout(defaults.RPC_TIMEOUT_MS / 1000 / 2):
                    while self._store.get(Service, run.service_id) and not signal.closed:
                        await signal.wait()
        await self._prepare(call, [node])
        # Do not filter by team: the caller owns the container, whatever name it was created with.
        call.volume_prune.ClearField("team")
        responses = await self._calls.call_all([node], call)
        await self.complete(call, responses, node)
        if responses[0].result.HasField("error") or self._store.get(Service, run.service_id):
            name = node_name(self._store, node.id)
            return [f"node {name} did not respond, so any anonymous volumes remain; run orch volume prune later"]
        return []

    def _check_not_locked(self, name: str, nodes: Sequence[Node]) -> None:
        has_operation = bool(self._store.find(Operation, locks=name))
        for copy in self._store.find(VolumeCopy, volume=name):
            is_locked = copy.HasField("lock") or (has_operation and copy.state in (CURRENT, LOST))
            if is_locked and any(node.id in (copy.node_id, copy.lock.target_node_id) for node in nodes):
                why = f"its copy on {node_name(self._store, copy.node_id)} is being moved or restored"
                raise FailedPrecondition(f"cannot remove the volume {name}", why, "try again when that has finished")

    async def _prepare_creation(self, call: VolumeCreateCall, nodes: Sequence[Node]) -> None:
        copies = [copy_on(self._store, call.name, node.id) for node in nodes]
        call.is_expected = any(copy is not None and copy.state == CURRENT for copy in copies)
        is_diverged = any(copy is not None and known_state(copy) == DIVERGED for copy in copies)
        if call.has_data and is_diverged and has_current_copy(self._store, call.name):
            raise FailedPrecondition(
                f"cannot create volume {call.name}",
                "the copy on that node has diverged, and another one is current",
                "to return to it, scale the services that mount it to 0, "
                "save the current copy with orch volume export, "
                "remove that copy with orch volume rm --node, and repeat",
            )
        if call.has_data:
            self._check_new_data(call, copies)
        if None in copies:
            require_room(self._store, call.name, f"cannot create volume {call.name}")
        if POLICY_LABELS.keys() & call.labels.keys():
            await self._record_policies(call)
        call.as_subvolume = is_on_btrfs(policies_of(self._store, call.name))
        if call.options:
            await self._record_options(call, nodes)
            call.ClearField("options")

    def _check_new_data(self, call: VolumeCreateCall, copies: Sequence[VolumeCopy | None]) -> None:
        """Checks that a `volume_create` call with `has_data` may make its nodes' copies the volume's current data.

        `copies` has the record for each of those nodes, or None. If the volume is lost, only a stale, diverged or
        orphaned copy may take its place.

        Raises:
            FailedPrecondition: the volume is lost, or it has a backup or standby and its current copy is on another
                node.
        """
        name = call.name
        what = f"cannot create volume {name}"
        states = {copy.state if copy else None for copy in copies}
        lost = lost_copies(self._store, name)
        if lost and not states.issubset(OUT_OF_USE):
            advice = loss_advice(name, has_standby=has_standby(self._store, lost[0]))
            raise FailedPrecondition(what, f"it was lost with {lost[0].node_name}", advice)
        asks_for_protection = any(call.labels.get(label, OFF) != OFF for label in PROTECTING_LABELS)
        is_protected = asks_for_protection or is_volume_protected(self._store, name)
        if states != {CURRENT} and is_protected and has_current_copy(self._store, name):
            why = "a volume with a backup or a standby has one current copy, and that is on another node"
            raise FailedPrecondition(what, why, f"move it instead: orch volume move {name} NODE")

    async def _record_creation(self, call: VolumeCreateCall, node_id: str, created: LocalVolume) -> None:
        has_options = any(record.spec.driver_options for record in self._store.find(Volume, name=call.name))
        # Anonymous volumes are not recorded, but a team must not be able to use that label to evade its quota.
        is_exempt = ANONYMOUS_LABEL in call.labels and not current_call().caller.team
        if not has_options and not is_exempt:
            write = partial(
                record_created,
                volume=call.name,
                node_id=node_id,
                has_data=call.has_data,
                is_subvolume=created.is_subvolume,
            )
            copy = copy_on(self._store, call.name, node_id) or VolumeCopy()
            if call.has_data and copy.state in OUT_OF_USE and lost_copies(self._store, call.name):
                write = partial(record_restored, volume=call.name, node_id=node_id)
            with translate_errors(f"cannot record volume {call.name}"):
                await self._store.update(write, reason="create volume")

    async def _record_removals(self, by_node: dict[str, list[str]]) -> None:
        with translate_errors("cannot record the removal of a volume"):
            for node_id, names in by_node.items():
                for batch in batched(names, _REMOVALS_PER_WRITE, strict=False):
                    write = partial(record_removal, node_id=node_id, volumes=batch)
                    await self._store.update(write, reason="remove volume")
            for name in sorted({name for names in by_node.values() for name in names}):
                unused = await in_thread(self._store, partial(self._unused_records, name))
                if unused and not await self._may_exist(name, list(self._store.all(Node))):
                    await self._store.update(partial(self._drop_records, name), reason="remove volume")

    async def _record_policies(self, call: VolumeCreateCall) -> None:
        names = sorted(POLICY_LABELS.keys() & call.labels.keys())
        what = f"cannot create volume {call.name}"
        if call.options or ANONYMOUS_LABEL in call.labels or not VOLUME_NAME.match(call.name):
            raise InvalidArgument(what, f"the label {names[0]} needs a volume with a valid name and no options")
        # Remove the policy labels from the call. A node never changes the labels of a volume, so it would keep showing
        # their first values.
        labels = {call.name: {label: call.labels.pop(label) for label in names}}
        write = partial(write_policy_labels, labels=labels, ids=self._ids, what=what)
        with translate_errors(what):
            await self._store.update(write, reason="create volume")

    async def _record_options(self, call: VolumeCreateCall, nodes: Sequence[Node]) -> None:
        what = f"cannot create volume {call.name}"
        annotations = Annotations(name=call.name, labels=call.labels)
        spec = VolumeSpec(annotations=annotations, driver=LOCAL, driver_options=call.options)
        self._check(spec, nodes, what)
        records = self._store.find(Volume, name=call.name)
        if any(record.spec.driver_options == spec.driver_options for record in records):
            return
        # Mounting a file system would hide the data of an existing copy on any node.
        if records or await self._may_exist(call.name, self._calls.ready_nodes()):
            raise AlreadyExists(what, "it exists with other options", "use another name, or run orch volume rm first")

        def write(transaction: Transaction) -> None:
            team = owner_of_new(transaction, Volume, spec)
            TeamPermissions(transaction, team).check([spec], what)
            volume = Volume(id=self._ids.new(), spec=spec, team=team)
            check_quotas(transaction, [volume], what)
            transaction.create(volume)

        with translate_errors(what):
            await self._store.update(write, reason="create volume")

    def _check(self, spec: VolumeSpec, nodes: Sequence[Node], what: str) -> None:
        options = spec.driver_options
        if unknown := sorted(options.keys() - LOCAL_OPTIONS):
            raise InvalidArgument(what, f"{unknown[0]!r} is not an option", "the local driver takes type, device and o")
        if problem := next(iter(validation.volume(spec)), "") or options_problem(options):
            raise InvalidArgument(what, problem)
        required = tuple(privileges.required_to_mount(FileSystem.parse(options)))
        for node in nodes:
            if denied := privileges.first_denied(node.description.denied_privileges, required):
                why = f"it needs {denied}, which node {node.description.hostname} does not allow"
                raise PolicyRefusal(what, why, privileges.HOW_TO_LIFT)

    def _mounted_patterns(self, *, with_rollbacks: bool = False) -> set[str]:
        """Returns glob patterns for the names of the volumes that services mount, whether or not they have tasks.

        `with_rollbacks` adds the volumes of the revisions and releases that a rollback could restore.
        """
        services = self._store.all(Service)
        specs = [service.spec for service in services]
        if with_rollbacks:
            specs += restorable_specs(services, self._store.all(Stack))
        mounts = (mount for spec in specs for mount in spec.task.container.mounts)
        return {re.sub(r"(?s)\{\{.*", "*", mount.source) for mount in mounts if mount.type == MOUNT_TYPE_VOLUME}

    def _unused_records(self, name: str) -> list[Volume]:
        for_slots = [item for item in records_of(self._store, name) if item.spec.annotations.name != name]
        volumes = volumes_by_record(self._store, for_slots)
        emptied = (item for item in for_slots if not volumes[item.spec.annotations.name])
        records = [item for item in (*self._store.find(Volume, name=name), *emptied) if not item.stack_id]
        if records and any(fnmatchcase(name, pattern) for pattern in self._mounted_patterns()):
            return []
        return records

    def _drop_records(self, name: str, transaction: Transaction) -> None:
        for record in self._unused_records(name):
            if transaction.get(Volume, record.id) is not None:
                transaction.delete(Volume, record.id)

    async def _may_exist(self, name: str, nodes: Sequence[Node]) -> bool:
        """Returns whether a volume may exist on any of the nodes: a node either lists it or fails to respond."""
        async for responses in self._calls.call_in_waves(nodes, NodeCall(volume_list=VolumeListCall(name=name))):
            for response in responses:
                is_listed = any(volume.name == name for volume in response.result.volume_list.volumes)
                if is_listed or response.result.HasField("error"):
                    return True
        return False


def _would_prune(call: VolumePruneCall, name: str) -> bool:
    """Returns whether a prune call would certainly delete the named volume `name` if it were unused.

    A prune with a filter never counts, because the store does not have the labels that the filter tests.
    """
    return call.all and not call.filter.ByteSize() and not any(fnmatchcase(name, pattern) for pattern in call.keep)
