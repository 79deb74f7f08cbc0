"""Measuring the path MTU with probes."""

import pytest

from orch_agent.network.probe_packets import Packet, path_mtu, ping

pytestmark = pytest.mark.needs("root")


def test_paths_are_measured_for_both_families() -> None:
    """Full-size packets reach local addresses, and unreachable addresses are omitted."""
    addresses = ["127.0.0.1"]
    if ping([Packet("::1", 1280)]):
        addresses.append("::1")
    assert path_mtu([*addresses, "not an address"], 1500) == dict.fromkeys(addresses, 1500)
