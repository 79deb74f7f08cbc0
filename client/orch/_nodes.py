"""The handle for nodes."""

from __future__ import annotations

import builtins
from collections.abc import Callable

from orch._cluster import ClusterHandle
from orch._examination import Examination, examine
from orch._images.transfer import OnProgress
from orch._objects import Objects, WriteResult, repeat_if_out_of_date
from orch._volume_transfers import results
from orch_proto import specs_pb2 as specs
from orch_proto.control_pb2 import Spec, UpdateRequest, VolumeTransfer
from orch_proto.node_pb2 import TransferredVolume
from orch_proto.objects_pb2 import Node


class Nodes(Objects[Node]):
    """The nodes of the cluster."""

    _type = Node

    async def get(self, reference: str) -> Node:
        """Returns the node with a name, an ID or a unique prefix of an ID. ``self`` is the manager that answers.

        Raises:
            NotFound: there is no such node.
            InvalidArgument: several nodes match.
        """
        return await super().get(await self._resolve_self(reference))

    async def _resolve_self(self, reference: str) -> str:
        return (await ClusterHandle(self._connection).info()).node_id if reference == "self" else reference

    async def by_id(self) -> dict[str, Node]:
        """Returns all nodes by their IDs."""
        return {node.id: node for node in await self.list()}

    async def update(self, node: Node, spec: specs.NodeSpec, *, force: bool = False) -> WriteResult[Node]:
        """Replaces a node's name, labels, role, availability and policy. `force` is as in `drain`.

        Raises:
            OutOfDate: the node has changed since it was read, if only in its status. `edit` retries instead.
        """
        request = UpdateRequest(id=node.id, version_index=node.meta.version_index, spec=Spec(node=spec), force=force)
        return await self._update(request, node.description.hostname or node.id)

    async def edit(
        self, reference: str, edit: Callable[[specs.NodeSpec], None], *, force: bool = False
    ) -> WriteResult[Node]:
        """Changes a node with a function that edits its spec in place. It runs again after a concurrent change."""

        async def attempt() -> WriteResult[Node]:
            node = await self.get(reference)
            edit(node.spec)
            return await self.update(node, node.spec, force=force)

        return await repeat_if_out_of_date(attempt)

    async def drain(self, reference: str, *, force: bool = False) -> WriteResult[Node]:
        """Starts moving all tasks off a node, and keeps new ones away. `Tasks.list` shows those that remain.

        Raises:
            FailedPrecondition: data in local volumes would be left behind, and `force` is not set.
        """
        change = specs.NodeSpec(availability=specs.NODE_AVAILABILITY_DRAIN)
        return await self.edit(reference, lambda spec: spec.MergeFrom(change), force=force)

    async def move_volumes(
        self, reference: str, *, force: bool = False, on_progress: OnProgress = None
    ) -> builtins.list[TransferredVolume]:
        """Moves a node's volumes to the least busy nodes that suit their users, so that it can be drained.

        Args:
            reference: the node. The copies of global services stay there.
            force: skip the volumes that cannot move, with a notice for each.
            on_progress: receives the progress.

        Raises:
            OrchError: as in `Volumes.move`. The volumes that have moved by then stay on their new nodes.
        """
        start = VolumeTransfer(
            kind=VolumeTransfer.KIND_EVACUATE, source=await self._resolve_self(reference), force=force
        )
        return await results(self._connection, start, f"move the volumes of {reference}", on_progress)

    async def activate(self, reference: str) -> WriteResult[Node]:
        """Lets a drained or paused node accept tasks again."""
        change = specs.NodeSpec(availability=specs.NODE_AVAILABILITY_ACTIVE)
        return await self.edit(reference, lambda spec: spec.MergeFrom(change))

    async def promote(self, reference: str) -> WriteResult[Node] | None:
        """Starts making a node a manager. Returns None if it is one already."""
        return await self._set_role(reference, specs.NODE_ROLE_MANAGER)

    async def demote(self, reference: str) -> WriteResult[Node] | None:
        """Starts making a node a worker. Returns None if it is one already.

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

    async def remove(self, reference: str, *, force: bool = False) -> tuple[str, ...]:
        """Removes a node from the cluster, and returns the manager's warnings.

        Raises:
            FailedPrecondition: the node is not down or is a manager, and `force` is not set.
        """
        return tuple((await self._remove(await self._resolve_self(reference), force=force)).warnings)

    async def examine_network(self) -> Examination:
        """Runs local checks on all reachable nodes, and probes the paths between them. This takes a few seconds.

        Raises:
            Unavailable: no node responds.
        """
        return await examine(self._connection, await self.list(), await ClusterHandle(self._connection).get())
