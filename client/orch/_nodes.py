"""The `client.nodes` handle, which manages the cluster's nodes."""

import builtins
from collections.abc import AsyncGenerator, Callable, Collection, Iterable, Sequence
from contextlib import aclosing
from typing import Literal, override

from orch._cluster import ClusterHandle
from orch._convergence.wait import WAIT_TIMEOUT_S, Progress, follow_progress, require_converged
from orch._images.transfer import OnProgress
from orch._node_calls import ask_nodes
from orch._objects import Objects, WriteResult, repeat_if_out_of_date
from orch._usage import Usage, read_usage
from orch._volume_transfers import results
from orch_model.status.examination import Examination
from orch_proto import defaults
from orch_proto import specs_pb2 as specs
from orch_proto.control_pb2 import (
    NodeRemovalPlan,
    NodeResponse,
    PlanStackResponse,
    RemoveRequest,
    ServiceStatusRequest,
    Spec,
    UpdateRequest,
    VolumeTransfer,
)
from orch_proto.node_pb2 import NodeCall, TransferredVolume, UsageCall
from orch_proto.objects_pb2 import Network, Node
from orch_rpc.errors import FailedPrecondition, Unavailable, rpc_errors
from orch_rpc.examination import examine
from orch_support.clock import now_unix_ms


class Nodes(Objects[Node]):
    """Lists, updates, drains, promotes, demotes and removes the cluster's nodes."""

    _type = Node

    @override
    async def get(self, reference: str) -> Node:
        """Returns a node, given its name, its ID or a unique prefix of its ID.

        The reference ``self`` means the node of the connected manager.

        Raises:
            NotFound: there is no such node.
            InvalidArgument: several nodes match.
        """
        return await super().get(await self._resolve_self(reference))

    async def _resolve_self(self, reference: str) -> str:
        return (await ClusterHandle(self._connection).info()).node_id if reference == "self" else reference

    async def by_id(self, ids: Iterable[str] | None = None) -> dict[str, Node]:
        """Returns a dict from node ID to node, for the given IDs or by default for all nodes."""
        if ids is None:
            return {node.id: node for node in await self.list()}
        wanted = set(ids) - {""}  # A task that has no node yet has an empty node ID.
        if not wanted:
            return {}
        if len(wanted) > defaults.FILTER_VALUES:
            return {node.id: node for node in await self.list() if node.id in wanted}
        return {node.id: node for node in await self.list(id=wanted)}

    async def usage(
        self,
        span_ms: int = defaults.USAGE_FINE_KEPT_MS,
        *,
        steps: int = 60,
        by: Literal["node", "service", "task"] = "node",
        node: str = "",
        among: Collection[str] | None = None,
        stack_id: str = "",
        service_id: str = "",
        slots: Sequence[int] = (),
        only_cpu: bool = False,
        wait_ms: int = 0,
    ) -> Usage:
        """Returns the recent history of the nodes' CPU, memory and disk usage, including that of finished tasks.

        Args:
            span_ms: how far to look back, at most a week. The length of a step is a multiple of 10 seconds, of 5
                minutes if the span exceeds an hour, or of an hour if it exceeds a day.
            steps: the maximum number of steps in each time series. 0 returns only the latest readings.
            by: with ``service``, also return a curve for each service on each node; with ``task``, for each task.
            node: the name or ID of one node. By default, all ready nodes are asked.
            among: the IDs of the nodes to ask, if not all nodes are needed.
            stack_id: return only the curves of this stack.
            service_id: return only the curves of this service.
            slots: return only the curves of the tasks in these slots.
            only_cpu: leave out the peaks, memory and disk of each step.
            wait_ms: a shorter timeout for slow nodes than other calls have, or 0 for the usual timeout.
        """
        call = UsageCall(steps=steps, stack_id=stack_id, service_id=service_id, slots=slots, only_cpu=only_cpu)
        details = {"service": call.DETAIL_SERVICES, "task": call.DETAIL_TASKS}
        call.detail = details.get(by, call.DETAIL_UNSPECIFIED)
        call.wait_ms = wait_ms
        return await read_usage(self._connection, call, span_ms, await self._resolve_self(node), among)

    async def update(self, node: Node, spec: specs.NodeSpec, *, force: bool = False) -> WriteResult[Node]:
        """Replaces a node's spec: its name, labels, role, availability and policy.

        `force` permits a drain that leaves data in local volumes behind.

        Raises:
            OutOfDate: the node has changed since it was read, even if only its status has. Use `edit` to retry
                automatically.
        """
        request = UpdateRequest(id=node.id, version_index=node.meta.version_index, spec=Spec(node=spec), force=force)
        return await self._update(request, node.description.hostname or node.id)

    async def plan(self, node: Node, spec: specs.NodeSpec, *, force: bool = False) -> PlanStackResponse:
        """Previews `update` without changing anything.

        The result has the warnings, the tasks that would leave the node, and the nodes on which new tasks would run.
        """
        request = UpdateRequest(id=node.id, spec=Spec(node=spec), force=force)
        return await self._plan(request, node.description.hostname or node.id)

    async def edit(
        self, reference: str, edit: Callable[[specs.NodeSpec], None], *, force: bool = False
    ) -> WriteResult[Node]:
        """Reads a node's spec, calls `edit` to modify it in place, and stores the result.

        If the node changes in between, `edit` is called again with the new spec. `force` is the same as for `update`.
        """

        async def attempt() -> WriteResult[Node]:
            node = await self.get(reference)
            edit(node.spec)
            return await self.update(node, node.spec, force=force)

        return await repeat_if_out_of_date(attempt)

    async def drain(self, reference: str, *, force: bool = False) -> WriteResult[Node]:
        """Starts draining a node: its tasks move to other nodes, and it gets no new tasks.

        Use `wait_drained` to wait until the drain is complete.

        Raises:
            FailedPrecondition: data in local volumes would be left behind, and `force` is not set.
        """
        change = specs.NodeSpec(availability=specs.NODE_AVAILABILITY_DRAIN)
        return await self.edit(reference, lambda spec: spec.MergeFrom(change), force=force)

    async def move_volumes(
        self, reference: str, *, force: bool = False, avoid: Sequence[str] = (), on_progress: OnProgress = None
    ) -> builtins.list[TransferredVolume]:
        """Moves a node's volumes to other nodes so that it can be drained, and returns the moved volumes.

        Each volume goes to the least busy node on which the tasks that mount it may run. The volumes of global services
        stay.

        Args:
            reference: the name or ID of the node.
            force: skip the volumes that cannot be moved, with a notice for each.
            avoid: nodes that must not receive a volume, such as those that will be drained next.
            on_progress: called with each progress report.

        Raises:
            OrchError: a move failed, with one of the errors of `Volumes.move`. The volumes that have already moved stay
                on their new nodes.
        """
        start = VolumeTransfer(
            kind=VolumeTransfer.KIND_EVACUATE, source=await self._resolve_self(reference), force=force
        )
        start.avoided.extend([await self._resolve_self(each) for each in avoid])
        return await results(self._connection, start, f"move the volumes of {reference}", on_progress)

    async def follow_drain(self, *nodes: str | Node, timeout_s: float = WAIT_TIMEOUT_S) -> AsyncGenerator[Progress]:
        """Yields the progress of the services that are leaving drained nodes. The last value has the `Outcome`.

        A drain has converged when the tasks on the nodes have exited, and their replacements are healthy.

        Args:
            *nodes: names, IDs or `Node` objects, such as the `WriteResult.value` of `drain`.
            timeout_s: the timeout in seconds.

        Raises:
            FailedPrecondition: a node is not being drained.
        """
        since_unix_ms = now_unix_ms()
        found = [await self.get(each) if isinstance(each, str) else each for each in nodes]
        subject = ", ".join(node.description.hostname for node in found)
        if any(node.spec.availability != specs.NODE_AVAILABILITY_DRAIN for node in found):
            raise FailedPrecondition(f"cannot wait for the drain of {subject}", "it has not been started")
        request = ServiceStatusRequest(since_unix_ms=since_unix_ms, drained_node_ids=[node.id for node in found])
        updates = follow_progress(self._connection, f"the drain of {subject}", request, timeout_s=timeout_s)
        async with aclosing(updates):
            async for progress in updates:
                yield progress

    async def wait_drained(self, *nodes: str | Node, timeout_s: float = WAIT_TIMEOUT_S) -> Progress:
        """Waits until the drain of the given nodes is complete, and returns the final progress.

        The arguments and the other errors are those of `follow_drain`.

        Raises:
            NotConvergedError: the outcome is not `Outcome.CONVERGED`.
        """
        return await require_converged(self.follow_drain(*nodes, timeout_s=timeout_s), "the drain", "orch ps")

    async def activate(self, reference: str) -> WriteResult[Node]:
        """Lets a drained or paused node accept tasks again."""
        change = specs.NodeSpec(availability=specs.NODE_AVAILABILITY_ACTIVE)
        return await self.edit(reference, lambda spec: spec.MergeFrom(change))

    async def promote(self, reference: str) -> WriteResult[Node] | None:
        """Starts promoting a node to a manager. Returns None if the node is already a manager."""
        return await self._set_role(reference, specs.NODE_ROLE_MANAGER)

    async def demote(self, reference: str) -> WriteResult[Node] | None:
        """Starts demoting a manager to a worker. Returns None if the node is already a worker.

        Raises:
            FailedPrecondition: the cluster needs this manager.
        """
        return await self._set_role(reference, specs.NODE_ROLE_WORKER)

    async def _set_role(self, reference: str, role: specs.NodeRole.ValueType) -> WriteResult[Node] | None:
        async def attempt() -> WriteResult[Node] | None:
            node = await self.get(reference)
            if (node.spec.desired_role or node.role) == role:
                return None
            node.spec.desired_role = role
            return await self.update(node, node.spec)

        return await repeat_if_out_of_date(attempt)

    async def remove(
        self, reference: str, *, force: bool = False, rejoin: bool = False, if_down: bool = False
    ) -> tuple[str, ...]:
        """Removes a node from the cluster, and returns the manager's warnings.

        Args:
            reference: the node's name or ID.
            force: remove the node even if it is up, is a manager or has data that is needed.
            rejoin: give the node's labels, policy and volumes to the next host that joins under its name. This also
                replaces the join token for workers.
            if_down: refuse to remove a node that is up, even with `force`.

        Raises:
            FailedPrecondition: the node is not down, is a manager or has data that is needed, and `force` is not set.
        """
        response = await self._remove(await self._resolve_self(reference), force=force, rejoin=rejoin, if_down=if_down)
        return tuple(response.warnings)

    async def plan_removal(self, reference: str, *, force: bool = False, if_down: bool = False) -> NodeRemovalPlan:
        """Previews `remove` without changing anything, and returns the data that would be lost and other warnings.

        It raises the same errors as `remove`.
        """
        reference = await self._resolve_self(reference)
        request = RemoveRequest(kind=self._kind, reference=reference, force=force, if_down=if_down)
        with rpc_errors(f"plan the removal of the node {reference}"):
            return await self._connection.control.PlanNodeRemoval(request)

    async def examine_network(self) -> Examination:
        """Diagnoses the cluster's network: runs local checks on all reachable nodes, and probes the paths between them.

        This takes a few seconds.

        Raises:
            Unavailable: no node responds.
        """

        async def call_nodes(node_ids: Collection[str], call: NodeCall) -> Sequence[NodeResponse]:
            return await ask_nodes(self._connection, call, "examine the network", among=node_ids)

        networks = await Objects(self._connection, Network).list()
        found = await examine(call_nodes, await self.list(), await ClusterHandle(self._connection).get(), networks)
        if not found.opened and not found.refused:
            advice = f"check `orch node ls`; nodes must reach the managers on port {defaults.MANAGER_PORT}/tcp"
            raise Unavailable("cannot examine the network", "no node responds to the manager", advice)
        return found
