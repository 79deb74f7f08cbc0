"""Who gets the cluster's logins for the base images of builds."""

from __future__ import annotations

import contextvars

import pytest

from orch_manager.relay.build_credentials import build_credentials
from orch_manager.relay.grants import NodeGrants
from orch_manager.store.tables import State
from orch_model.registries import login_name
from orch_proto.dispatcher_pb2 import BuildLoginRequest
from orch_proto.node_pb2 import ImageBuildCall, ImageFetchCall, RegistryLogin, RelayCall
from orch_proto.objects_pb2 import Node, Secret
from orch_proto.specs_pb2 import NodeRole
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.errors import PermissionDenied

HOST = "registry.example"


@pytest.fixture
def state() -> State:
    """A manager, a worker, and a login."""
    created = State()
    created.put(Node(id="boss", role=NodeRole.NODE_ROLE_MANAGER))
    created.put(Node(id="hand", role=NodeRole.NODE_ROLE_WORKER))
    secret = Secret(id="login")
    secret.spec.annotations.name = login_name(HOST)
    secret.spec.registry = HOST
    secret.spec.data = RegistryLogin(registry=HOST, username="ann", password="pw").SerializeToString()
    created.put(secret)
    return created


def asked(state: State, grants: NodeGrants, node_id: str, *, by: str = "", image: str = "base:1") -> str:
    def ask() -> str:
        calling_as(Caller(CallerKind.WORKER, by or node_id, "cluster1"))
        return build_credentials(
            state, grants, BuildLoginRequest(node_id=node_id, reference=f"{HOST}/{image}")
        ).username

    return contextvars.copy_context().run(ask)


def test_a_worker_gets_a_login_while_it_builds_for_somebody(state: State) -> None:
    """Not before, not after, and not for another errand; a manager's own node always does."""
    grants = NodeGrants()
    assert asked(state, grants, "boss") == "ann"
    with (
        grants.granted("hand", RelayCall(image_fetch=ImageFetchCall(image_id="sha256:1"))),
        pytest.raises(PermissionDenied, match="no manager has requested"),
    ):
        asked(state, grants, "hand")
    with grants.granted("hand", RelayCall(image_build=ImageBuildCall())):
        assert asked(state, grants, "hand") == "ann"
        with pytest.raises(PermissionDenied):
            asked(state, grants, "hand", by="other")
    with pytest.raises(PermissionDenied):
        asked(state, grants, "hand")
