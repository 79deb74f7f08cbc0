"""Routes to tasks on other nodes."""

from hypothesis import given
from hypothesis import strategies as st

from orch_network.datapath.remotes import Remotes
from orch_network.protocol import Remote, Service

ADDRESSES = st.sampled_from([f"10.0.1.{number}" for number in range(2, 7)])
NODES = st.sampled_from([f"192.0.2.{number}" for number in range(1, 4)])
SERVICES = st.builds(
    lambda routes, meshed: Service("s", "s", remotes=tuple(Remote(*pair) for pair in routes.items()), meshed=meshed),
    st.dictionaries(ADDRESSES, NODES),
    st.booleans(),
)
CHANGES = st.lists(st.dictionaries(st.sampled_from("abc"), st.none() | SERVICES, min_size=1))


@given(CHANGES)
def test_deltas_add_up_to_the_desired_state(changes: list[dict[str, Service | None]]) -> None:
    """Applying the deltas in order yields exactly the routes and nodes of the latest services."""
    remotes, routes, nodes = Remotes(), dict[bytes, bytes](), set[bytes]()
    remotes.peers = {bytes((192, 0, 2, 3)), bytes((192, 0, 2, 4))}
    latest: dict[str, Service | None] = {}
    for change in changes:
        delta = remotes.change(change)
        latest |= change
        routes = {key: node for key, node in routes.items() if key not in delta.routes_removed}
        routes |= delta.routes_set
        nodes = (nodes | delta.nodes_added) - delta.nodes_removed
        assert routes == remotes.routes
        assert nodes == set(remotes.nodes)
    present = [service for service in latest.values() if service is not None]
    assert len(routes) == len({remote.address for service in present for remote in service.remotes})
    assert nodes == {*routes.values(), *(remotes.peers if any(service.meshed for service in present) else ())}


def test_reused_address_keeps_its_route() -> None:
    """Removing a service does not affect an address that another service has claimed since."""
    remotes = Remotes()
    remotes.change({"old": Service("old", "old", remotes=(Remote("10.0.1.5", "192.0.2.1"),))})
    remotes.change({"new": Service("new", "new", remotes=(Remote("10.0.1.5", "192.0.2.2"),))})
    delta = remotes.change({"old": None})
    assert not delta.routes_removed
    assert not delta.routes_set
    assert remotes.routes == {bytes((10, 0, 1, 5)): bytes((192, 0, 2, 2))}
    assert set(remotes.nodes) == {bytes((192, 0, 2, 2))}
