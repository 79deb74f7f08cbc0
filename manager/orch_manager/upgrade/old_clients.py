"""Replaces a response that the client of 0.1.0 would crash on or misread with an error. Its other calls keep working.

Each check follows the call, so the request has been authorised and is within its bounds.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

import grpc

from orch_manager.store.store import Store
from orch_model.compatibility import CLIENT_ADVICE
from orch_model.images.registries import login_name
from orch_proto.control_pb2 import CallNodesRequest, CallNodesResponse, ListRequest, RemoveRequest
from orch_proto.objects_pb2 import Login
from orch_proto.types_pb2 import OBJECT_KIND_SECRET, VOLUME_COPY_STATE_LEFT_BEHIND
from orch_rpc.channels import USER_AGENT_PREFIX
from orch_rpc.errors import FailedPrecondition, NotFound
from orch_rpc.servers import Interceptor, with_behaviour

_Behaviour = Callable[[bytes, Any], Any]
_LOGINS_MOVED: Final = "registry logins are no longer secrets"


class OldClientCheck(Interceptor):
    """The interceptor for clients that state no version. It runs before forwarding, which would hide that."""

    def __init__(self, store: Store) -> None:
        self._checks: dict[str, Callable[[_Behaviour], _Behaviour]] = {
            "/orch.v1.Control/CallNodes": _checking_volumes,
            "/orch.v1.Control/List": partial(_checking_login_list, store),
            "/orch.v1.Control/Remove": _checking_logout,
        }

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Returns the handler that serves the call."""
        handler = await continuation(handler_call_details)
        check = self._checks.get(str(handler_call_details.method))
        if handler is None or check is None:
            return handler
        user_agent = dict(handler_call_details.invocation_metadata or ()).get("user-agent", "")
        return handler if USER_AGENT_PREFIX in str(user_agent) else with_behaviour(handler, check)


def _checking_login_list(store: Store, behaviour: _Behaviour) -> _Behaviour:
    async def handle(request: bytes, context: Any) -> Any:
        reply = await behaviour(request, context)
        # `orch registry ls` sends exactly this, whereas `orch secret ls` asks for a brief list.
        if ListRequest.FromString(request) == ListRequest(kind=OBJECT_KIND_SECRET, paged=True) and store.all(Login):
            raise FailedPrecondition("cannot list the secrets and logins", _LOGINS_MOVED, CLIENT_ADVICE)
        return reply

    return handle


def _checking_logout(behaviour: _Behaviour) -> _Behaviour:
    async def handle(request: bytes, context: Any) -> Any:
        try:
            return await behaviour(request, context)
        except NotFound as error:
            removal = RemoveRequest.FromString(request)
            if removal.kind == OBJECT_KIND_SECRET and removal.reference.startswith(login_name("")):
                raise FailedPrecondition("cannot log out", _LOGINS_MOVED, CLIENT_ADVICE) from error
            raise

    return handle


def _checking_volumes(behaviour: _Behaviour) -> _Behaviour:
    async def handle(request: bytes, context: Any) -> Any:
        try:
            reply = await behaviour(request, context)
        except FailedPrecondition as error:
            # Its `orch volume rm --node` cannot remove a copy that must be kept, although the advice says so.
            if CallNodesRequest.FromString(request).call.HasField("volume_remove"):
                raise FailedPrecondition(error.what, error.why, f"{CLIENT_ADVICE}; {error.advice}") from error
            raise
        response = CallNodesResponse.FromString(reply) if isinstance(reply, bytes) else reply
        for answer in response.answers:
            for volume in answer.result.volume_list.volumes:
                if volume.state > VOLUME_COPY_STATE_LEFT_BEHIND:
                    why = f"a copy of {volume.name} has a state that this client does not know"
                    raise FailedPrecondition("cannot list the volumes", why, CLIENT_ADVICE)
        return reply

    return handle
