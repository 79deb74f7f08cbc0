"""Sends short requests to nodes over their sessions."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from orch_manager.dispatcher.registry import SessionRegistry
from orch_manager.state.image_sources import mark_unconfirmed
from orch_model.nodes import call_timeout_s
from orch_proto.control_pb2 import NodeResponse
from orch_proto.node_pb2 import CallError, NodeCall, NodeCallResult
from orch_proto.objects_pb2 import Node, NodeState
from orch_rpc.authorization import current_call
from orch_rpc.errors import OrchError, Unavailable


class NodeCallClient:
    """A client for calling one node or several at once."""

    def __init__(self, registry: SessionRegistry) -> None:
        self._registry = registry

    @property
    def is_leader(self) -> bool:
        """Whether agents attach to this manager."""
        return self._registry.is_leader

    def ready_nodes(self) -> list[Node]:
        """Returns the ready nodes that have a session."""
        nodes = (node for node in self._registry.store.all(Node) if node.status.state == NodeState.NODE_STATE_READY)
        return [node for node in nodes if node.id in self._registry.sessions]

    async def nodes_to_call(self, node: Node | None) -> list[Node]:
        """Returns one node or all ready nodes, once they have had time to attach to a new leader."""
        await self._registry.wait_for_agents(node.id if node else "")
        return [node] if node else self.ready_nodes()

    def unattached_nodes(self) -> list[Node]:
        """Returns the ready nodes that have not attached to this leader yet."""
        nodes = (node for node in self._registry.store.all(Node) if node.status.state == NodeState.NODE_STATE_READY)
        return [node for node in nodes if node.id not in self._registry.sessions]

    async def ask(self, node_id: str, call: NodeCall, *, timeout_s: float | None = None) -> NodeCallResult:
        """Sends a request to a node. The default timeout depends on the kind of request.

        Raises:
            Unavailable: the node is not attached or does not respond in time.
        """
        session = self._registry.sessions.get(node_id)
        if session is None:
            advice = "check that orchd is running there: orch node ls"
            raise Unavailable(f"cannot query node {node_id}", "its agent is not attached", advice)
        query = NodeCall()
        query.CopyFrom(call)
        query.call_id = self._registry.ids.new()
        query.client = current_call().caller.share
        return await session.call(query, call_timeout_s(call) if timeout_s is None else timeout_s)

    async def call_all(self, nodes: Sequence[Node], call: NodeCall) -> list[NodeResponse]:
        """Calls several nodes concurrently. Failures are returned as error results."""
        return list(await asyncio.gather(*(self._answer(node, call) for node in nodes)))

    async def _answer(self, node: Node, call: NodeCall) -> NodeResponse:
        try:
            result = await self.ask(node.id, call)
        except OrchError as error:
            result = NodeCallResult(error=CallError(code=error.code.name, message=error.to_details()))
        if result.HasField("image_inspect"):
            mark_unconfirmed(node, call.image_inspect.reference, result.image_inspect.image)
        return NodeResponse(node_id=node.id, node_hostname=node.description.hostname, result=result)
