"""How the DNS server's limits are divided."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from orch_network.dns.shares import FairShares, Requester


@given(st.lists(st.builds(Requester, st.sampled_from(["", "a"]), st.sampled_from("0123456789")), min_size=12))
def test_a_stack_gets_and_keeps_its_share(others: list[Requester]) -> None:
    """One task gets a third of the limit, however many tasks two other stacks have."""
    shares, held = FairShares(12, 8), Counter[str]()

    def ask(requester: Requester) -> None:
        def end() -> None:
            shares.release(requester, end)
            held[requester.stack_id] -= 1

        if shares.make_room(requester):
            shares.take(requester, end)
            held[requester.stack_id] += 1

    for requester in others + 4 * [Requester("b", "only")] + others:
        ask(requester)
        assert shares.used == held.total() <= 12
    assert held["b"] == 4
