"""The cluster's logins for base images of builds."""

from __future__ import annotations

from typing import Final

from orch_manager.registry_logins import login_for
from orch_manager.relay.grants import Errands
from orch_manager.store.tables import StoreReader
from orch_proto.dispatcher_pb2 import BuildLoginRequest
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NodeRole
from orch_rpc.authorization import current_call
from orch_rpc.errors import InvalidArgument, PermissionDenied

_REFERENCE_CHARACTERS: Final = 512


def build_login(reader: StoreReader, errands: Errands, request: BuildLoginRequest) -> RegistryLogin:
    """The cluster's login for an image's registry; an empty one if there is none.

    A manager's own node has the state anyway. Another one gets it while it builds for somebody who asked the managers.

    Raises:
        InvalidArgument: the name is no image's.
        PermissionDenied: the node does not build for the cluster, or is another one than it says.
    """
    what = "cannot have a login for a build"
    current_call().require_node(request.node_id)
    if not 0 < len(request.reference) <= _REFERENCE_CHARACTERS:
        raise InvalidArgument(what, f"an image's name has 1 to {_REFERENCE_CHARACTERS} characters")
    node = reader.get(Node, request.node_id)
    is_manager = node is not None and node.role == NodeRole.NODE_ROLE_MANAGER
    if not is_manager and not errands.builds(request.node_id):
        advice = "build through a manager, or have docker login keep the login on the node"
        raise PermissionDenied(what, "this worker was not told by a manager to build", advice)
    return login_for(reader, request.reference) or RegistryLogin()
