"""How the DNS server's limits are divided."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from orch_network.dns.shares import Asker, FairShares


@given(st.lists(st.builds(Asker, st.sampled_from(["", "a"]), st.sampled_from("0123456789")), min_size=12))
def test_a_stack_gets_and_keeps_its_share(others: list[Asker]) -> None:
    """One task gets a third of the limit, however many tasks two other stacks have."""
    shares, held = FairShares(12, 8), Counter[str]()

    def ask(asker: Asker) -> None:
        def end() -> None:
            shares.release(asker, end)
            held[asker.stack_id] -= 1

        if shares.make_room(asker):
            shares.take(asker, end)
            held[asker.stack_id] += 1

    for asker in others + 4 * [Asker("b", "only")] + others:
        ask(asker)
        assert shares.used == held.total() <= 12
    assert held["b"] == 4
