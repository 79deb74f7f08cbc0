"""Batches of nftables changes, applied by the real kernel."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from typing import TYPE_CHECKING

import pytest

from orch_kernel import KernelError
from orch_network.datapath.rules import Ruleset
from orch_network.datapath.tables import install, repair_elements
from orch_network.kernel.nftables import TYPE_INET_SERVICE, TYPE_IPV4_ADDR, Chain, ElementSet, Nftables
from orch_network.limits import TABLE
from process_state import in_network_namespace

if TYPE_CHECKING:
    from network.conftest import Lab

PORT_MAP = ElementSet("places", (TYPE_IPV4_ADDR, TYPE_INET_SERVICE), (TYPE_IPV4_ADDR,))


@pytest.fixture
def nftables(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nftables]:
    """Yields a table with an empty map, accessed through a socket with the kernel's default buffer limit."""
    monkeypatch.setattr("orch_network.kernel.netlink._BUFFER_BYTES", 212_992)  # the default net.core.wmem_max
    nftables = in_network_namespace(lab.client_path, Nftables)
    install(nftables, Ruleset(chains=((Chain("user"), None),), sets=(PORT_MAP,)))
    yield nftables
    nftables.close()


def test_batch_is_atomic(nftables: Nftables) -> None:
    """An error in the middle of a batch rolls it back and does not affect the next batch."""
    good = {b"\1" * 8: b"\2" * 4}
    batch = nftables.batch("try")
    batch.add_elements(TABLE, PORT_MAP.name, good)
    batch.add_elements(TABLE, "nowhere", good)
    batch.add_elements(TABLE, "nowhere either", good)
    batch.add_elements(TABLE, PORT_MAP.name, {b"\3" * 8: b"\4" * 4})
    with pytest.raises(KernelError) as refused:
        nftables.commit(batch)
    assert refused.value.number == errno.ENOENT
    assert nftables.elements(TABLE, PORT_MAP.name) == {}
    again = nftables.batch("try again")
    again.add_elements(TABLE, PORT_MAP.name, good)
    nftables.commit(again)
    assert nftables.elements(TABLE, PORT_MAP.name) == good


def test_more_elements_than_a_message_can_hold_are_repaired(nftables: Nftables) -> None:
    """A large map is restored after it loses all elements, as happens with ``nft flush ruleset``."""
    expected = {number.to_bytes(8, "big"): number.to_bytes(4, "big") for number in range(30_000)}
    assert repair_elements(nftables, {PORT_MAP.name: expected}) == ["30000 elements of places differed"]
    assert repair_elements(nftables, {PORT_MAP.name: expected}) == []
