"""Access to the cluster's registry credentials during builds."""

import contextvars

import pytest

from orch_manager.relay.build_credentials import build_credentials
from orch_manager.relay.permits import NodePermits
from orch_manager.state.logins import CLUSTER, login_id
from orch_manager.store.tables import State
from orch_proto.dispatcher_pb2 import BuildLoginRequest
from orch_proto.node_pb2 import ImageBuildCall, ImageFetchCall, RegistryLogin, RelayCall
from orch_proto.objects_pb2 import Login, Node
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
    credentials = RegistryLogin(registry=HOST, username="ann", password="pw").SerializeToString()
    created.put(Login(id=login_id(CLUSTER, HOST), owner_id=CLUSTER, registry=HOST, credentials=credentials))
    return created


def query(state: State, permits: NodePermits, node_id: str, *, by: str = "", image: str = "base:1") -> str:
    def ask() -> str:
        calling_as(Caller(CallerKind.WORKER, by or node_id, "cluster1"))
        return build_credentials(
            state, permits, BuildLoginRequest(node_id=node_id, reference=f"{HOST}/{image}")
        ).username

    return contextvars.copy_context().run(ask)


def test_worker_gets_credentials_only_during_build(state: State) -> None:
    """A worker gets credentials only while it has a build permit. A manager node always gets them."""
    permits = NodePermits()
    assert query(state, permits, "boss") == "ann"
    with (
        permits.permitting("hand", RelayCall(image_fetch=ImageFetchCall(image_id="sha256:1"))),
        pytest.raises(PermissionDenied, match="no manager has requested"),
    ):
        query(state, permits, "hand")
    with permits.permitting("hand", RelayCall(image_build=ImageBuildCall(registries=[HOST]))):
        assert query(state, permits, "hand") == "ann"
        with pytest.raises(PermissionDenied):
            query(state, permits, "hand", by="other")
    with pytest.raises(PermissionDenied):
        query(state, permits, "hand")


def test_worker_gets_no_credentials_for_other_registries(state: State) -> None:
    """A build permits only the registries that the client has named."""
    permits = NodePermits()
    with (
        permits.permitting("hand", RelayCall(image_build=ImageBuildCall())),
        pytest.raises(PermissionDenied, match=HOST),
    ):
        query(state, permits, "hand")
