"""Access to the cluster's registry credentials during builds."""

from __future__ import annotations

import contextvars

import pytest

from orch_manager.relay.build_credentials import build_credentials
from orch_manager.relay.grants import NodeGrants
from orch_manager.store.tables import State
from orch_model.images.registries import login_name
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
    """Returns a state with a manager, a worker and registry credentials."""
    created = State()
    created.put(Node(id="boss", role=NodeRole.NODE_ROLE_MANAGER))
    created.put(Node(id="hand", role=NodeRole.NODE_ROLE_WORKER))
    secret = Secret(id="login")
    secret.spec.annotations.name = login_name(HOST)
    secret.spec.registry = HOST
    secret.spec.data = RegistryLogin(registry=HOST, username="ann", password="pw").SerializeToString()
    created.put(secret)
    return created


def query(state: State, grants: NodeGrants, node_id: str, *, by: str = "", image: str = "base:1") -> str:
    def ask() -> str:
        calling_as(Caller(CallerKind.WORKER, by or node_id, "cluster1"))
        return build_credentials(
            state, grants, BuildLoginRequest(node_id=node_id, reference=f"{HOST}/{image}")
        ).username

    return contextvars.copy_context().run(ask)


def test_worker_gets_credentials_only_during_build(state: State) -> None:
    """A worker gets credentials only while it has a build grant. A manager node always gets them."""
    grants = NodeGrants()
    assert query(state, grants, "boss") == "ann"
    with (
        grants.granted("hand", RelayCall(image_fetch=ImageFetchCall(image_id="sha256:1"))),
        pytest.raises(PermissionDenied, match="no manager has requested"),
    ):
        query(state, grants, "hand")
    with grants.granted("hand", RelayCall(image_build=ImageBuildCall(registries=[HOST]))):
        assert query(state, grants, "hand") == "ann"
        with pytest.raises(PermissionDenied):
            query(state, grants, "hand", by="other")
    with pytest.raises(PermissionDenied):
        query(state, grants, "hand")


def test_worker_gets_no_credentials_for_other_registries(state: State) -> None:
    """A build grants only the registries that the client has named."""
    grants = NodeGrants()
    with grants.granted("hand", RelayCall(image_build=ImageBuildCall())), pytest.raises(PermissionDenied, match=HOST):
        query(state, grants, "hand")
