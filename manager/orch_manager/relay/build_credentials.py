"""Provides the cluster's registry credentials for pulling base images during builds."""

from typing import Final

from orch_manager.relay.permits import NodePermits
from orch_manager.state.logins import credentials_for
from orch_manager.store.tables import StoreReader
from orch_model.images.registries import registry_of
from orch_proto.dispatcher_pb2 import BuildLoginRequest
from orch_proto.node_pb2 import RegistryLogin
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NodeRole
from orch_rpc.authorization import current_call
from orch_rpc.errors import InvalidArgument, PermissionDenied

_REFERENCE_CHARACTERS: Final = 512


def build_credentials(reader: StoreReader, permits: NodePermits, request: BuildLoginRequest) -> RegistryLogin:
    """Returns the cluster's credentials for an image's registry, or an empty message.

    Manager nodes always have access. A worker has access only during a build that a manager relayed to it, and
    only to the registries that the client named.

    Raises:
        InvalidArgument: the image name is not valid.
        PermissionDenied: the node has no such build, or the caller is a different node.
    """
    what = "cannot get registry credentials for a build"
    current_call().require_node(request.node_id)
    if not 0 < len(request.reference) <= _REFERENCE_CHARACTERS:
        raise InvalidArgument(what, f"an image name must have 1 to {_REFERENCE_CHARACTERS} characters")
    node = reader.get(Node, request.node_id)
    is_manager = node is not None and node.role == NodeRole.NODE_ROLE_MANAGER
    registry = registry_of(request.reference)
    if not is_manager and not permits.may_log_in(request.node_id, registry):
        advice = "build on a manager, or store the credentials on the node with docker login"
        raise PermissionDenied(what, f"no manager has requested a build that uses {registry} on this worker", advice)
    return credentials_for(reader, request.reference) or RegistryLogin()
