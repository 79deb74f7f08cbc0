"""Which base images a build gets from other nodes."""

import asyncio
from unittest import mock

import pytest

from orch_manager.relay.build_bases import BuildBases
from orch_manager.relay.permits import NodePermits
from orch_manager.store.tables import State
from orch_proto.control_pb2 import NodeResponse
from orch_proto.dispatcher_pb2 import BuildBaseRequest, BuildBaseResponse
from orch_proto.node_pb2 import ImageBuildCall, ImageSummary, RelayCall
from orch_proto.objects_pb2 import Node
from orch_proto.specs_pb2 import NODE_ROLE_MANAGER, NODE_ROLE_WORKER, Team
from orch_rpc.authorization import calling_as
from orch_rpc.callers import Caller, CallerKind
from orch_rpc.errors import PermissionDenied, Unavailable

OLD = ImageSummary(id="sha256:" + "1" * 64, tagged_at_unix_ms=1)
NEW = ImageSummary(id="sha256:" + "2" * 64, tagged_at_unix_ms=2)
NODES = [
    Node(id="boss", role=NODE_ROLE_MANAGER),
    Node(id="chief", role=NODE_ROLE_MANAGER),
    Node(id="hand", role=NODE_ROLE_WORKER, image_sources=["shop*"]),
    Node(id="idle", role=NODE_ROLE_WORKER),
]


def supply(
    images: dict[str, ImageSummary], name: str, to: str = "chief", *, by: str = "", error: Exception | None = None
) -> BuildBaseResponse:
    """Asks for a base while the worker `hand` builds on base:1. `images` has what each node answers."""
    state = State()
    for node in NODES:
        state.put(node)
    calls = mock.AsyncMock(teams={"shop": Team(name="shop", reserved_images=["shop_vpn", "shop-db_*"])})
    calls.nodes_to_call.return_value = NODES
    calls.call_all.side_effect = lambda nodes, _: [
        NodeResponse(result={"image_inspect": {"image": images.get(node.id)}}) for node in nodes
    ]
    permits = NodePermits()
    bases = BuildBases(state, calls, mock.Mock(bring=mock.AsyncMock(side_effect=error)), permits)

    async def ask() -> BuildBaseResponse:
        calling_as(Caller(CallerKind.WORKER, by or to, "cluster1"))
        return await bases.supply(BuildBaseRequest(node_id=to, reference=name))

    with permits.permitting("hand", RelayCall(image_build=ImageBuildCall(bases=["base:1"]))):
        return asyncio.run(ask())


def test_only_trusted_nodes_name_a_base() -> None:
    """The newest image of the nodes that are trusted for the name wins."""
    assert supply({"boss": OLD, "hand": NEW}, "shop_base:1").image_id == NEW.id
    assert supply({"boss": OLD, "hand": NEW}, "base:1").image_id == OLD.id
    assert not supply({"hand": NEW, "idle": NEW}, "base:1").image_id


@pytest.mark.parametrize("name", ["shop_vpn:1", "docker.io/library/shop_vpn", "shop-db_main:1"])
def test_a_teams_worker_is_not_trusted_for_reserved_names(name: str) -> None:
    """A member cannot give a worker a say in the images that stay with the administrators."""
    assert supply({"boss": OLD, "hand": NEW}, name).image_id == OLD.id


def test_registries_supply_their_own_images() -> None:
    """A node can neither redefine a digest nor have another one pull something."""
    pinned = f"base@{NEW.id}"
    assert not supply({"boss": ImageSummary(id=OLD.id, references=[pinned])}, "base:1").image_id
    assert not supply({"boss": OLD}, pinned).image_id
    assert not supply({"boss": ImageSummary(id=pinned)}, "base:1").image_id


def test_a_worker_gets_only_the_bases_of_its_build() -> None:
    """It cannot read other images this way."""
    assert supply({"boss": OLD}, "base:1", "hand").image_id == OLD.id
    assert not supply({"boss": OLD}, "other:1", "hand").image_id
    assert not supply({"boss": OLD}, "base:1", "idle").image_id
    with pytest.raises(PermissionDenied):
        supply({"boss": OLD}, "base:1", by="idle")


def test_a_failed_transfer_is_reported() -> None:
    """The build must not turn to a registry instead."""
    assert supply({"boss": OLD}, "base:1", error=Unavailable("cannot copy", "no space")).failure == "no space"
