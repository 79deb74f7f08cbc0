"""Which address a node uses after its host's addresses changed."""

import pytest

from orch_agent.daemon.address_change import Interfaces, JoinAddress, choose_address


@pytest.mark.parametrize(
    ("current", "interfaces", "expected"),
    [
        pytest.param("192.0.2.1", {"eth1": ["10.0.0.1", "192.0.2.9"]}, "192.0.2.9", id="closest new address"),
        pytest.param("192.0.2.1", {"eth0": ["192.0.2.9"]}, "192.0.2.1", id="never another interface"),
        pytest.param("192.0.2.1", {"eth1": ["2001:db8::1"]}, "192.0.2.1", id="never another family"),
        pytest.param("192.0.2.1", {"br0": ["192.0.2.1"], "eth1": ["192.0.2.9"]}, "192.0.2.1", id="moved to a bridge"),
        pytest.param("192.0.2.9", {"eth1": ["192.0.2.2", "192.0.2.9"]}, "192.0.2.9", id="no needless change"),
        pytest.param("10.0.0.1", {"eth1": ["10.0.0.1", "192.0.2.1"]}, "192.0.2.1", id="the original is back"),
    ],
)
def test_choice_of_address(current: str, interfaces: Interfaces, expected: str) -> None:
    """A node keeps its address while it can, and otherwise takes the closest one on the same interface."""
    assert choose_address(current, JoinAddress("192.0.2.1", "eth1"), interfaces) == expected
