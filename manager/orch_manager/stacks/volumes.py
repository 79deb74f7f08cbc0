"""Serves the calls behind ``orch stack rm --volumes``."""

from functools import partial

from orch_manager.dispatcher.calls import NodeCallClient
from orch_manager.errors import translate_errors
from orch_manager.stacks.volume_removal import stack_volumes
from orch_manager.state.volumes.copies import node_name
from orch_manager.store.request_threads import in_thread
from orch_manager.store.store import Store
from orch_manager.volumes.calls import VolumeCalls
from orch_proto.control_pb2 import NodeResponse, RemoveStackVolumeRequest, StackVolume, StackVolumesResponse
from orch_proto.node_pb2 import NodeCall, VolumeListCall, VolumeRemoveCall
from orch_proto.objects_pb2 import Node, Service, Stack
from orch_rpc.errors import FailedPrecondition, InvalidArgument, from_call_error


class StackVolumeApi:
    """Lists the volumes of a stack, and deletes them once the stack has been removed."""

    def __init__(self, store: Store, calls: NodeCallClient, volumes: VolumeCalls) -> None:
        self._store = store
        self._calls = calls
        self._volumes = volumes

    async def plan(self, stack: str) -> StackVolumesResponse:
        """Returns the copies of a stack's volumes, each with any reason why it cannot be deleted with the stack.

        The response also names the nodes that did not answer.
        """
        listing, unreachable = await self._ask_nodes("")
        return StackVolumesResponse(volumes=await self._decide(stack, listing), unreachable_nodes=unreachable)

    async def remove(self, request: RemoveStackVolumeRequest) -> StackVolumesResponse:
        """Deletes the requested copies of one volume of a removed stack, after checking again that this is safe.

        The response gives the reason for each copy that was not deleted.

        Raises:
            FailedPrecondition: the stack is still deployed, or its services still exist.
        """
        name = request.volume
        what = f"cannot remove the volume {name}"
        listing, _ = await self._ask_nodes(name)
        copies = await self._decide_again(request, listing, what)
        # Nothing slow may come between the decision and the call, or a new task could mount the volume.
        doomed = _deletable(copies)
        call = NodeCall(volume_remove=VolumeRemoveCall(name=name))
        responses = await self._calls.call_all([node for node in self._store.all(Node) if node.id in doomed], call)
        await self._volumes.complete(call, responses, None)
        for response in responses:
            error = response.result.error
            if error.code not in ("", "NOT_FOUND"):
                doomed[response.node_id].obstacle = str(from_call_error(error.code, error.message))
        return StackVolumesResponse(volumes=copies)

    async def _ask_nodes(self, volume: str) -> tuple[list[NodeResponse], list[str]]:
        """Asks all nodes to list one volume, or all volumes if `volume` is empty.

        Returns the listing, completed from the store, and the names of the nodes that did not answer.
        """
        call = NodeCall(volume_list=VolumeListCall(name=volume))
        listing = await self._calls.call_all(await self._calls.nodes_to_call(None), call)
        answered = {each.node_id for each in listing if each.result.HasField("volume_list")}
        with translate_errors("cannot list the volumes"):
            await self._store.read_barrier()  # A new leader may not have applied the latest writes to services yet.
        await self._volumes.complete(call, listing, None)
        silent = (node for node in self._store.all(Node) if node.id not in answered)
        return listing, sorted(node_name(self._store, node.id) for node in silent)

    async def _decide(self, stack: str, listing: list[NodeResponse]) -> list[StackVolume]:
        if not stack:  # An empty name would match every volume without a stack label.
            raise InvalidArgument("cannot list the volumes of a stack", "its name is empty", "name the stack")
        return await in_thread(self._store, partial(stack_volumes, self._store, stack, listing))

    async def _decide_again(
        self, request: RemoveStackVolumeRequest, listing: list[NodeResponse], what: str
    ) -> list[StackVolume]:
        copies = [each for each in await self._decide(request.stack, listing) if each.name == request.volume]
        for stack in self._store.find(Stack, name=request.stack):
            advice = f"to remove it with its volumes, run: orch stack rm --volumes {request.stack}"
            if not stack.pending_delete:
                raise FailedPrecondition(what, f"stack {request.stack} is deployed", advice)
            if self._store.find(Service, stack_id=stack.id):
                raise FailedPrecondition(what, f"stack {request.stack} has not stopped yet", advice)
        for node_id, copy in _deletable(copies).items():
            if node_id not in request.node_ids:
                copy.obstacle = "it was not listed for deletion"
        return copies


def _deletable(copies: list[StackVolume]) -> dict[str, StackVolume]:
    return {copy.node_id: copy for copy in copies if not copy.keep_reason and not copy.obstacle}
