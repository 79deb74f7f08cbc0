"""Serves `Control.CallNodes`: forwards a user's non-streaming request to nodes, and filters their answers."""

from functools import partial

from orch_manager.api.usage import drop_foreign_usage
from orch_manager.authorization.lookup import resolve
from orch_manager.authorization.ownership import filter_for_team
from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.errors import LeaderRequired, translate_errors
from orch_manager.state.logins import add_credentials
from orch_manager.state.routes import is_ingress
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_manager.volumes.calls import VolumeCalls
from orch_model.nodes import REPEATABLE_CALLS
from orch_proto.control_pb2 import CallNodesRequest, CallNodesResponse
from orch_proto.node_pb2 import NodeCall, UsageCall
from orch_proto.objects_pb2 import Node
from orch_rpc.authorization import current_call


async def call_nodes(
    store: Store, calls: NodeCallClient, volumes: VolumeCalls, request: CallNodesRequest
) -> CallNodesResponse:
    """Sends a call to one node or to all ready nodes, and returns what the caller may see of their answers.

    Raises:
        LeaderRequired: the nodes have left for a new leader, where the call can be repeated.
        OrchError: the node is unknown, or a call about volumes is refused.
    """
    call = request.call
    if answer := await volumes.remove_lost_copy(call, request.node):
        return CallNodesResponse(answers=[answer])
    only = resolve(store, Node, request.node) if request.node else None
    nodes = await _recipients(store, calls, request, only)
    if call.HasField("image_resolve"):
        add_credentials(store, call.image_resolve)
    responses = await volumes.send(call, nodes)
    if not responses or any(response.result.error.code == "UNAVAILABLE" for response in responses):
        await _confirm_leadership(store, calls, call)
    await volumes.complete(call, responses, only)
    if call.HasField("usage"):
        await in_thread(store, partial(drop_foreign_usage, store, responses))
    if current_call().caller.team:
        for response in responses:
            await in_thread(store, partial(filter_for_team, store, response.result))
    return CallNodesResponse(answers=responses)


async def _recipients(store: Store, calls: NodeCallClient, request: CallNodesRequest, only: Node | None) -> list[Node]:
    nodes = [] if request.call.volume_list.only_recorded else await calls.nodes_to_call(only)
    if only is None and request.call.WhichOneof("call") in ("volume_prune", "disk_usage"):
        # Call the disconnected nodes too, so that their errors tell the user which nodes were left out.
        nodes += calls.unattached_nodes()
    if wanted := set(request.node_ids):
        nodes = [node for node in nodes if node.id in wanted]
    # Only ingress nodes serve requests, so any counts from other nodes would be invented.
    if request.call.usage.detail == UsageCall.DETAIL_REQUESTS:
        nodes = [node for node in nodes if is_ingress(store, node.id)]
    return nodes


async def _confirm_leadership(store: Store, calls: NodeCallClient, call: NodeCall) -> None:
    if call.WhichOneof("call") in REPEATABLE_CALLS and not call.volume_list.only_recorded:
        with translate_errors("cannot read the cluster's state"):
            await store.read_barrier()
        if not calls.is_leader:
            raise LeaderRequired("cannot call the nodes")
