"""The questions and checks that the plans of all operations share.

Whatever can be checked while the volume's tasks still run is checked here, before they are stopped.
"""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

from orch_manager.authorization.lookup import resolve
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.dispatcher.node_liveness import SessionRegistry
from orch_manager.errors import translate_errors
from orch_manager.relay.broker import RelayBroker
from orch_manager.relay.image_copies import ImageCopies
from orch_manager.relay.transfer_streams import TransferStreams
from orch_manager.state.task_states import node_is_up
from orch_manager.state.volumes.copies import (
    STALE,
    actual_state,
    copies_of,
    copy_on,
    current_copies,
    kept_copies,
    lost_copies,
    node_name,
    require_deletable,
)
from orch_manager.state.volumes.protection import has_standby, policies_of
from orch_manager.store.request_threads import in_thread
from orch_manager.volumes import mounts
from orch_manager.volumes.operations import planning
from orch_manager.volumes.operations.planning import Plan
from orch_manager.volumes.operations.runner import OperationRunner
from orch_manager.volumes.standbys.locks import SnapshotLocks
from orch_model.backups.times import backup_time
from orch_model.nodes import disk_failure
from orch_model.volumes.copies import loss_advice
from orch_model.volumes.drivers import VOLUME_NAME
from orch_model.volumes.protection import is_on_btrfs, pool_problem
from orch_proto.control_pb2 import VolumeTransfer
from orch_proto.node_pb2 import LocalVolume, NodeCall, VolumeListCall, VolumeWriteCall
from orch_proto.objects_pb2 import Node, Operation
from orch_rpc.audit_wording import transfer_verb
from orch_rpc.authorization import current_call
from orch_rpc.errors import (
    FailedPrecondition,
    InvalidArgument,
    NotFound,
    ResourceExhausted,
    Unavailable,
    from_call_error,
)

FORCE_ADVICE: Final = "to replace that data, add --force"
#: The errors after which another target may still work.
TARGET_ERRORS: Final = (ResourceExhausted, FailedPrecondition, Unavailable)


@dataclass(frozen=True, slots=True)
class LeaderParts:
    """The parts of a manager that operations use."""

    registry: SessionRegistry
    broker: RelayBroker
    node_calls: NodeCallClient
    image_copies: ImageCopies
    runner: OperationRunner
    snapshot_locks: SnapshotLocks
    node_id: str

    def new_streams(self) -> TransferStreams:
        """Returns the streams for one transfer."""
        return TransferStreams(self.registry, self.broker)


class Planner:
    """Reads the store and asks nodes on behalf of one request, with the rights of its caller. It changes nothing."""

    def __init__(self, leader: LeaderParts, request: VolumeTransfer) -> None:
        self.leader = leader
        self.store = leader.registry.store
        self.request = request
        #: The first part of error messages.
        self.what = f"cannot {transfer_verb(request)} volume {request.name}"
        self.node_name = partial(node_name, self.store)
        #: The IDs of the nodes that the request names, or empty strings. `check_request` sets them.
        self.source = ""
        self.target = ""
        #: The warnings for the plan.
        self.warnings: list[str] = []

    async def check_request(self) -> None:
        """Finds the nodes that the request names, and checks that the caller may use its volume."""
        request = self.request
        with translate_errors(self.what):
            await self.store.read_barrier()
        self.source = resolve(self.store, Node, request.source).id if request.source else ""
        self.target = resolve(self.store, Node, request.target).id if request.target else ""
        await self.check_name(request.name)

    async def plan(self, plan_kind: Callable[[Planner], Awaitable[Plan]]) -> Plan:
        """Returns the request's plan, which one of the `plan_*` functions makes.

        Raises:
            OrchError: the operation would be refused.
        """
        await self.check_request()
        # This comes first, because a running operation can make the other checks fail for misleading reasons.
        self.leader.runner.require_unlocked(self.store, self.what, [self.request.new_name or self.request.name])
        plan = await plan_kind(self)
        self.leader.runner.require_unlocked(self.store, self.what, plan.volumes)
        return replace(plan, warnings=tuple(self.warnings))

    # ---- questions -----------------------------------------------------------------------------------

    async def read[Result](self, function: Callable[..., Result], *arguments: Any) -> Result:
        """Calls a function in a thread, with the store as its first argument."""
        return await in_thread(self.store, lambda: function(self.store, *arguments))

    def is_up(self, node_id: str) -> bool:
        """Returns whether a node exists and is not down."""
        return node_is_up(self.store.get(Node, node_id))

    def is_on_failed_disk(self, volumes: Sequence[str], node_id: str) -> bool:
        """Returns whether a node is up, but the disk under its copies of some volumes has failed."""
        copies = filter(None, (copy_on(self.store, name, node_id) for name in volumes))
        return bool(disk_failure(self.store.get(Node, node_id), with_pool=any(copy.is_subvolume for copy in copies)))

    async def nodes_with_data(self, name: str) -> list[str]:
        """Returns the nodes that have a volume's data. They are asked if it has no record, as for anonymous volumes."""
        node_calls = self.leader.node_calls
        if copies_of(self.store, name):
            return [copy.node_id for copy in current_copies(self.store, name)]
        responses = await node_calls.call_all(node_calls.ready_nodes(), NodeCall(volume_list=VolumeListCall(name=name)))
        return [each.node_id for each in responses if any(v.name == name for v in each.result.volume_list.volumes)]

    async def listed(self, name: str, node_id: str) -> Sequence[LocalVolume]:
        """Returns the volume of this name on a node's disk, if there is one. The store may not know of it yet."""
        result = await self.leader.node_calls.ask(node_id, NodeCall(volume_list=VolumeListCall(name=name)))
        if result.HasField("error"):
            raise from_call_error(result.error.code, result.error.message)
        return [volume for volume in result.volume_list.volumes if volume.name == name]

    async def has_data(self, name: str, node_id: str) -> bool:
        """Returns whether a node has a volume of this name that is not empty."""
        return not all(volume.is_empty for volume in await self.listed(name, node_id))

    def only_node(self, data_nodes: Sequence[str], option: str = "--from") -> str:
        """Returns the one node that has the volume's data, or raises an error that advises choosing with `option`."""
        if len(data_nodes) == 1:
            return data_nodes[0]
        lost = lost_copies(self.store, self.request.name)
        if lost and not data_nodes:
            advice = loss_advice(lost[0].volume, has_standby=has_standby(self.store, lost[0]))
            raise FailedPrecondition(self.what, f"it was lost with {lost[0].node_name}", advice)
        others = [copy.node_id for copy in copies_of(self.store, self.request.name)]
        if not data_nodes and not others:
            raise NotFound(self.what, "no node has it", "`orch volume ls` lists the volumes")
        nodes = ", ".join(sorted(map(self.node_name, data_nodes or others)))
        why = f"it has copies on {nodes}" if data_nodes else f"it has only copies that are no longer in use, on {nodes}"
        raise FailedPrecondition(self.what, why, f"choose one with {option} NODE")

    async def names_for_kept(self, volumes: Sequence[str], target: str) -> dict[str, str]:
        """Returns a `Plan.kept` that saves each of the target's copies under a new name, unless it is stale."""
        now_ms = self.leader.registry.clock.unix_ms()
        names = {}
        for name in volumes:
            with_data = [found for found in await self.listed(name, target) if not found.is_empty]
            if with_data and actual_state(self.store, target, with_data[0]) != STALE:
                names[name] = planning.kept_name(self.store, name, now_ms)
            elif not with_data and name in kept_copies(self.store, target):
                names[name] = ""
        return names

    def warn_of_standbys(self, plan: Plan) -> None:
        """Warns if the plan replaces a standby that may be all that is left of the newest data."""
        for copy in (copy for name in plan.volumes for copy in copies_of(self.store, name)):
            standby = copy.standby
            if not has_standby(self.store, copy) or standby.taken_at_unix_ms <= plan.backup_time_unix_ms:
                continue
            if standby.HasField("failure") or not self.is_up(copy.node_id):
                self.warnings.append(
                    f"this gives up the standby of {copy.volume} from {backup_time(standby.taken_at_unix_ms)}; "
                    f"to continue from that instead: orch volume failover {copy.volume}"
                )

    # ---- checks, which raise OrchError ---------------------------------------------------------------

    async def check_name(self, name: str) -> None:
        """Checks that a volume's name is valid, and that the caller may use the volume."""
        if not VOLUME_NAME.match(name):
            advice = "use a letter or digit followed by letters, digits, _ . or -"
            raise InvalidArgument(self.what, f"{name!r} is not a valid volume name", advice)
        await self.check_access([name])

    async def check_access(self, volumes: Sequence[str], *node_ids: str) -> None:
        """Checks that the caller may use some volumes, and restart their tasks on the given nodes."""
        await self.read(planning.check_access, current_call().caller, self.request.kind, volumes, *node_ids)

    async def check(self, plan: Plan) -> None:
        """Checks a plan against the store: the caller's rights, the target's copies, the tasks and the quotas."""
        await self.check_access(plan.volumes, plan.source, plan.target)
        await self.read(planning.check_replaceable, plan)
        await self.read(planning.check_mounting_tasks, plan)
        await self.read(planning.check_quota, plan)
        if plan.kind != Operation.KIND_FAILOVER:  # A failover has no other node to choose, so it only warns.
            await self.read(planning.check_target, plan)
        if plan.is_target_chosen:
            await self.read(planning.check_chosen_target, plan)

    async def check_other_volumes(self, plan: Plan) -> None:
        """Checks that new data on another node does not separate running tasks from their other volumes."""
        if plan.source == plan.target or not self.is_up(plan.source):
            return
        if self.is_on_failed_disk(plan.volumes, plan.source):
            return  # The other volumes cannot be moved first.
        name = plan.volumes[0]
        using = await self.read(mounts.mounting_tasks, [name], plan.source)
        group = await self.read(mounts.volumes_to_move, name, plan.source) if using else ()
        if others := [each for each in group if each not in plan.volumes]:
            why = f"{mounts.names(using)} also needs {', '.join(others)} on {self.node_name(plan.source)}"
            advice = f"first run: orch volume move {name} {self.node_name(plan.target)}"
            raise FailedPrecondition(plan.what, why, advice)

    def check_overwrite(
        self, plan: Plan, call: VolumeWriteCall, listed: Sequence[LocalVolume], *, is_empty: bool
    ) -> None:
        """Checks that a write may replace what is on the target's disk, given the target's listing of the volume."""
        if call.name not in plan.kept:
            require_deletable(self.store, plan.what, call.name, plan.target, listed)
        if not is_empty and not call.replace:
            why = f"the copy of {call.name} on {self.node_name(plan.target)} is not empty"
            raise FailedPrecondition(plan.what, why, FORCE_ADVICE)

    async def choose(self, plans: Sequence[Plan], check: Callable[[Planner, Plan], Awaitable[None]]) -> Plan:
        """Returns the first of several targets' plans that passes a check, with the later ones as its alternatives.

        If none passes, the error of the first is raised.
        """

        def drawbacks(plan: Plan) -> tuple[bool, bool]:
            wants_btrfs = any(is_on_btrfs(policies_of(self.store, name)) for name in plan.volumes)
            lacks_btrfs = wants_btrfs and bool(pool_problem(self.store.get(Node, plan.target) or Node()))
            # A node that has just lost its session still counts as ready.
            return self.leader.broker.is_awaited(plan.target), lacks_btrfs

        errors = []
        ordered = sorted(plans, key=drawbacks)
        for index, plan in enumerate(ordered):
            try:
                await check(self, plan)
            except TARGET_ERRORS as error:
                errors.append(error)
            else:
                return replace(plan, alternatives=tuple(ordered[index + 1 :]))
        raise errors[0]
