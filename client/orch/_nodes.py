"""The handle for nodes."""

from __future__ import annotations

from orch._objects import Objects
from orch_proto.control_pb2 import ClusterInfoRequest
from orch_proto.objects_pb2 import Node
from orch_rpc.errors import rpc_errors


class Nodes(Objects[Node]):
    """The nodes of the cluster."""

    _type = Node

    async def get(self, reference: str) -> Node:
        """Returns the node with a name, an ID or a unique prefix of an ID. ``self`` is the manager that answers.

        Raises:
            NotFound: there is no such node.
            InvalidArgument: several nodes match.
        """
        if reference == "self":
            with rpc_errors("read this node's ID"):
                reference = (await self._connection.control.ClusterInfo(ClusterInfoRequest())).node_id
        return await super().get(reference)

    async def by_id(self) -> dict[str, Node]:
        """Returns all nodes by their IDs."""
        return {node.id: node for node in await self.list()}
