"""A cluster that is older than teams has leftovers in its state. They give nobody rights, and block no update."""

import asyncio

import pytest

from orch_manager.state.objects import is_guest
from orch_manager.state.queries import redacted
from orch_manager.store.tables import State
from orch_manager.upgrade.steps.old_fields_pb2 import OldNodeSpec, OldStackRelease
from orch_model.access.teams import lacks_team
from orch_proto.control_pb2 import Spec, UpdateRequest
from orch_proto.objects_pb2 import Cluster, Network, Node, Service, Stack, StackRelease
from orch_proto.specs_pb2 import NodeSpec, Team
from orch_rpc.request_parsing import parse_request


def test_only_the_prefix_that_became_a_team_acts_as_that_team() -> None:
    """Certificates and sockets with any other prefix, and team members without one, stay refused."""
    teams = {"shop": Team(name="shop", former_prefix="shop-"), "blog": Team(name="blog")}
    stated = ["shop", "shop-", "shop_", "shop-eu", "blog", "blog-", ""]
    assert [each for each in stated if not lacks_team(teams, "deploy", each)] == ["shop", "shop-", "blog"]


@pytest.mark.parametrize("prefix", ["shop", "shop-"])
def test_a_former_guest_of_a_network_stays_a_guest(prefix: str) -> None:
    """A team member chose its aliases, so they are not trusted."""
    network = Network(formerly_shared_with=[prefix])
    guest, other = (Service(spec={"annotations": {"name": name}}) for name in ("shop-web", "shopping"))
    assert is_guest(State(), guest, network)
    assert not is_guest(State(), other, network)


def test_old_fields_are_not_shown_before_the_migration() -> None:
    """They hold stack files and passwords, and a client that sent one back in an update would be refused."""
    release = StackRelease.FromString(OldStackRelease(source="payroll").SerializeToString())
    assert b"payroll" not in redacted(Stack(history=[release])).SerializeToString()
    assert b"payroll" not in redacted(Cluster(migration_notes=[{"team": "payroll"}])).SerializeToString()
    node = Node(spec=NodeSpec.FromString(OldNodeSpec(policy={}).SerializeToString()))
    request = UpdateRequest(spec=Spec(node=redacted(node).node.spec))
    assert asyncio.run(parse_request("Control/Update", UpdateRequest, request.SerializeToString())) == request
