"""Replaces a response that the client of 0.1.0 would crash on with an error. Its other calls keep working."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import grpc

from orch_model.compatibility import CLIENT_ADVICE
from orch_proto.control_pb2 import CallNodesResponse
from orch_proto.types_pb2 import VOLUME_COPY_STATE_LEFT_BEHIND
from orch_rpc.channels import USER_AGENT_PREFIX
from orch_rpc.errors import FailedPrecondition
from orch_rpc.servers import Interceptor, with_behaviour


class OldClientCheck(Interceptor):
    """The interceptor for clients that state no version. It runs before forwarding, which would hide that."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Returns the handler that serves the call."""
        handler = await continuation(handler_call_details)
        if handler is None or handler_call_details.method != "/orch.v1.Control/CallNodes":
            return handler
        user_agent = dict(handler_call_details.invocation_metadata or ()).get("user-agent", "")
        return handler if USER_AGENT_PREFIX in str(user_agent) else with_behaviour(handler, _checking_volumes)


def _checking_volumes(behaviour: Callable[[Any, Any], Any]) -> Callable[[Any, Any], Any]:
    async def handle(request: Any, context: Any) -> Any:
        reply = await behaviour(request, context)
        response = CallNodesResponse.FromString(reply) if isinstance(reply, bytes) else reply
        for answer in response.answers:
            for volume in answer.result.volume_list.volumes:
                if volume.state > VOLUME_COPY_STATE_LEFT_BEHIND:
                    why = f"a copy of {volume.name} has a state that this client does not know"
                    raise FailedPrecondition("cannot list the volumes", why, CLIENT_ADVICE)
        return reply

    return handle
