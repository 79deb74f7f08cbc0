"""The IDs that a node derives for its replacement tasks, and the leader's check of them."""

from hypothesis import given
from hypothesis import strategies as st

from orch_model.ids import ID_LENGTH, SHORTEST_PREFIX, is_successor, successor_id
from orch_model.templates.placeholders import short_id

IDS = st.from_regex(f"[0-9a-z]{{{ID_LENGTH}}}", fullmatch=True)
ORIGINAL = "k3x9w0c7q1m5z8r2t6v4b0n1d"


def test_the_leader_recognises_successors_without_seeing_those_in_between() -> None:
    """All successors have short IDs of their own, and start with the digits that the leader chose."""
    chain = [ORIGINAL]
    for _ in range(2000):
        chain.append(successor_id(chain[-1]))
    assert all(is_successor(later, ORIGINAL) and not is_successor(ORIGINAL, later) for later in chain[1:])
    assert len(set(map(short_id, chain))) == len(chain)
    assert {each[:SHORTEST_PREFIX] for each in chain} == {ORIGINAL[:SHORTEST_PREFIX]}


def test_the_derivation_does_not_change() -> None:
    """Nodes and leaders of different versions must agree on it."""
    assert successor_id(ORIGINAL) == "k3x9i9b7hzdguv5q38pcbu42e"


@given(IDS)
def test_every_id_has_a_successor(task_id: str) -> None:
    """An ID is not its own successor."""
    assert is_successor(successor_id(task_id), task_id)
    assert not is_successor(task_id, task_id)


def test_other_ids_are_not_successors() -> None:
    """Neither the start, the end nor the spelling of a successor can be changed."""
    valid = successor_id(ORIGINAL)
    head, tail = valid[:SHORTEST_PREFIX], valid[SHORTEST_PREFIX:]
    for forged in (f"mail{tail}", head.ljust(ID_LENGTH, "0"), valid.upper(), f"0{valid}", f"{valid}\n", ""):
        assert not is_successor(forged, ORIGINAL)
