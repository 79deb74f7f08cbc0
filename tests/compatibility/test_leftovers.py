"""A cluster that is older than teams has leftovers in its state. They give nobody rights, and block no update."""

import asyncio

import pytest
from orch_manager.upgrade.leftovers import drop_node_policies

from orch_manager.state.objects import is_guest
from orch_manager.state.queries import redacted
from orch_manager.store.tables import State
from orch_manager.store.transaction import PendingState, Transaction
from orch_model.access.teams import lacks_team
from orch_proto.control_pb2 import Spec, UpdateRequest
from orch_proto.objects_pb2 import Cluster, Network, Node, Service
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


def test_the_notes_of_an_earlier_upgrade_are_not_shown() -> None:
    """They name the objects of all teams."""
    assert b"payroll" not in redacted(Cluster(upgrade_notes=b"payroll")).SerializeToString()


def test_a_node_with_a_reserved_field_can_be_updated() -> None:
    """A client sends back the spec that it has read. 0.2.0 accepted and stored an empty `policy` in it."""
    empty_policy = b"\xf2\x01\x00"
    state = State()
    state.put(Node(id="old", spec=NodeSpec.FromString(empty_policy)))
    transaction = Transaction(PendingState(state), 1)
    drop_node_policies(transaction)
    shown = redacted(transaction.all(Node)[0]).node
    request = UpdateRequest(spec=Spec(node=shown.spec))
    assert asyncio.run(parse_request("Control/Update", UpdateRequest, request.SerializeToString())) == request
