"""Tests for the linearizability checker."""

import random
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from support.linearizability.checker import CheckResult, Search, check
from support.linearizability.explain import NotLinearizable, assert_linearizable, counterexample
from support.linearizability.generated import brute_force_check, register_history, set_history
from support.linearizability.history import NEVER_NS, Action, History, Operation, Outcome, cut, load
from support.linearizability.models import GrowingSet, Register

seeds = st.integers(0, 2**32).map(random.Random)


def op(text: str) -> Operation:
    """Parses "start-end action [value] [@version] [base=N] [outcome]". An end of "?" means no response."""
    times, action, *words = text.split()
    invoked, _, returned = times.partition("-")
    value, version, base, outcome = "", 0, 0, Outcome.UNKNOWN if returned == "?" else Outcome.DONE
    for word in words:
        if word.startswith("@"):
            version = int(word[1:])
        elif word.startswith("base="):
            base = int(word[5:])
        elif word in {"exists", "missing", "out-of-date"}:
            outcome = Outcome(word.replace("-", " "))
        else:
            value = word
    return Operation(
        "c",
        Action(action),
        "k",
        int(invoked),
        NEVER_NS if returned == "?" else int(returned),
        outcome,
        value=value,
        base=base,
        version=version,
    )


def listed(times: str, *elements: str) -> Operation:
    invoked, _, returned = times.partition("-")
    return Operation("c", Action.LIST, "k", int(invoked), int(returned), elements=frozenset(elements))


KNOWN = {
    "nothing happened": (True, []),
    "a write is read": (True, ["0-1 create a @1", "2-3 read a @1"]),
    "an acknowledged write is lost": (False, ["0-1 create a @1", "2-3 write b base=1 @2", "4-5 read a @1"]),
    "an acknowledged object is lost": (False, ["0-1 create a @1", "2-3 read missing"]),
    "a read concurrent with a write sees either value": (
        True,
        ["0-1 create a @1", "2-9 write b @2", "3-4 read a @1", "5-6 read b @2"],
    ),
    "a read goes back in time": (False, ["0-1 create a @1", "2-9 write b @2", "3-4 read b @2", "5-6 read a @1"]),
    "concurrent reads may differ": (True, ["0-1 create a @1", "2-9 write b @2", "3-6 read b @2", "4-7 read a @1"]),
    "a value nobody wrote": (False, ["0-1 create a @1", "2-3 read b @2"]),
    "an unknown write is seen late": (True, ["0-1 create a @1", "2-? write b", "3-4 read a @1", "90-91 read b @7"]),
    "an unknown write is never seen": (True, ["0-1 create a @1", "2-? write b", "3-4 read a @1"]),
    "an unknown write is undone": (False, ["0-1 create a @1", "2-? write b", "3-4 read b @7", "5-6 read a @1"]),
    "an unknown write has two versions": (
        False,
        ["0-1 create a @1", "2-? write b", "3-4 read b @7", "5-6 read b @8"],
    ),
    "an unknown write takes effect before its invocation": (False, ["0-1 create a @1", "2-3 read b @7", "4-? write b"]),
    "two writes on one version": (
        False,
        ["0-1 create a @1", "2-9 write b base=1 @2", "2-9 write c base=1 @3"],
    ),
    "one of two writes on one version is refused": (
        True,
        ["0-1 create a @1", "2-9 write b base=1 @2", "2-9 write c base=1 out-of-date"],
    ),
    "a write is refused though its base is the newest": (
        False,
        ["0-1 create a @1", "2-3 write b base=1 out-of-date", "4-5 read a @1"],
    ),
    "an unknown write causes a conflict": (
        True,
        ["0-1 create a @1", "2-? write b base=1", "3-4 write c base=1 out-of-date", "5-6 read b @2"],
    ),
    "a conflict with a write that never took effect": (
        False,
        ["0-1 create a @1", "2-? write b base=1", "3-4 write c base=1 out-of-date", "5-6 read a @1"],
    ),
    "versions decrease": (False, ["0-1 create a @5", "2-3 write b @4"]),
    "versions decrease across a removal": (False, ["0-1 create a @5", "2-3 remove", "4-5 create b @5"]),
    "created twice": (False, ["0-1 create a @1", "2-3 create b @2"]),
    "created again after a removal": (True, ["0-1 create a @1", "2-3 remove", "4-5 create b @4"]),
    "removed twice": (False, ["0-1 create a @1", "2-3 remove", "4-5 remove"]),
    "removed by a removal of unknown outcome": (True, ["0-1 create a @1", "2-? remove", "4-5 remove missing"]),
    "a removed object is read": (False, ["0-1 create a @1", "2-3 remove", "4-5 read a @1"]),
    "equal timestamps overlap": (True, ["0-1 create a @1", "2-4 write b @2", "4-5 read a @1"]),
}


@pytest.mark.parametrize(("linearizable", "lines"), KNOWN.values(), ids=KNOWN.keys())
def test_small_histories(linearizable: bool, lines: list[str]) -> None:  # noqa: FBT001 - a column of the table
    """Both checkers give the expected result for each handwritten history."""
    history = [op(line) for line in lines]
    assert check(Register(), history).result is (
        CheckResult.LINEARIZABLE if linearizable else CheckResult.NOT_LINEARIZABLE
    )
    assert brute_force_check(Register(), history) is linearizable


@given(seeds, st.integers(1, 6), st.integers(0, 60))
@settings(deadline=None)
def test_valid_register_history_is_accepted(rng: random.Random, clients: int, count: int) -> None:
    """Every history of a correct register is linearizable, including unknown outcomes."""
    history = register_history(rng, clients, count)
    assert check(Register(), history).result is CheckResult.LINEARIZABLE


@given(seeds, st.integers(2, 5), st.integers(2, 40), st.sampled_from(["lost", "stale", "invented", "twice"]))
@settings(deadline=None)
def test_register_anomalies_are_detected(rng: random.Random, clients: int, count: int, how: str) -> None:
    """Lost writes, stale reads, invented values and conflicting conditional writes are detected."""
    history = register_history(rng, clients, count, unknown=0)
    end_ns = max(operation.returned_ns for operation in history) if history else 0
    last = [
        Operation("c0", Action.REMOVE, "k", end_ns + 1, NEVER_NS, Outcome.UNKNOWN),
        Operation("c0", Action.CREATE, "k", end_ns + 2, NEVER_NS, Outcome.UNKNOWN, value="first"),
        Operation("c0", Action.READ, "k", end_ns + 3, end_ns + 4, value="first", version=10**9),
        Operation("c0", Action.WRITE, "k", end_ns + 5, end_ns + 6, value="second", base=10**9, version=10**9 + 1),
    ]
    wrong = {
        "lost": Operation("c1", Action.READ, "k", end_ns + 7, end_ns + 8, Outcome.MISSING),
        "stale": Operation("c1", Action.READ, "k", end_ns + 7, end_ns + 8, value="first", version=10**9),
        "invented": Operation("c1", Action.READ, "k", end_ns + 7, end_ns + 8, value="other", version=10**9 + 2),
        "twice": Operation("c1", Action.WRITE, "k", end_ns + 5, end_ns + 6, value="x", base=10**9, version=10**9 + 2),
    }[how]
    if how == "lost":  # a removal with an unknown outcome could explain the loss
        last[0] = Operation("c0", Action.REMOVE, "k", end_ns + 1, end_ns + 2, Outcome.DONE)
        if check(Register(), [*history, *last]).result is not CheckResult.LINEARIZABLE:
            last = last[1:]
    assert check(Register(), [*history, *last]).result is CheckResult.LINEARIZABLE
    assert check(Register(), [*history, *last, wrong]).result is CheckResult.NOT_LINEARIZABLE


@given(seeds, st.integers(2, 3), st.integers(1, 6))
@settings(deadline=None)
def test_register_search_matches_brute_force(rng: random.Random, clients: int, count: int) -> None:
    """The search agrees with brute force on small valid and invalid register histories."""
    history = register_history(rng, clients, count, unknown=0.3)
    mutated = []
    for operation in history[:6]:
        fields = {}
        if rng.random() < 0.2 and operation.outcome is Outcome.DONE:
            other = rng.choice(history)
            fields = {"value": other.value or operation.value, "version": other.version or operation.version}
        mutated.append(replace(operation, **fields))  # type: ignore[arg-type]
    expected = CheckResult.LINEARIZABLE if brute_force_check(Register(), mutated) else CheckResult.NOT_LINEARIZABLE
    assert check(Register(), mutated).result is expected


@given(seeds, st.integers(1, 6), st.integers(0, 80))
@settings(deadline=None)
def test_valid_set_history_is_accepted(rng: random.Random, clients: int, count: int) -> None:
    """Every history of a correct set is linearizable, including unknown outcomes."""
    history = set_history(rng, clients, count)
    assert check(GrowingSet(), history).result is CheckResult.LINEARIZABLE


@given(seeds, st.integers(1, 3), st.integers(1, 6))
@settings(deadline=None)
def test_set_search_matches_brute_force(rng: random.Random, clients: int, count: int) -> None:
    """The search agrees with brute force on small valid and invalid set histories."""
    history = set_history(rng, clients, count, unknown=0.3)[:6]
    mutated = [
        replace(operation, elements=rng.choice(history).elements) if rng.random() < 0.3 else operation
        for operation in history
    ]
    expected = CheckResult.LINEARIZABLE if brute_force_check(GrowingSet(), mutated) else CheckResult.NOT_LINEARIZABLE
    assert check(GrowingSet(), mutated).result is expected


def test_lost_set_element_is_detected() -> None:
    """An acknowledged element must appear in every later list, and lists must not contradict each other."""
    added = [op("0-1 add a"), op("2-? add b"), op("3-5 add c")]
    assert check(GrowingSet(), [*added, listed("6-7", "a", "c")]).result is CheckResult.LINEARIZABLE
    assert check(GrowingSet(), [*added, listed("6-7", "a")]).result is CheckResult.NOT_LINEARIZABLE
    assert check(GrowingSet(), [*added, listed("2-4", "a", "b")]).result is CheckResult.LINEARIZABLE
    crossed = [listed("2-4", "a", "b"), listed("2-4", "a", "c")]
    assert check(GrowingSet(), [*added, *crossed]).result is CheckResult.NOT_LINEARIZABLE


def test_search_limit() -> None:
    """A search that reaches its limit is undecided."""
    at_once = [op(f"0-9 write v{number}") for number in range(12)]
    history = [op("0-0 create a"), *at_once, op("10-11 read never @1")]
    assert Search(Register(), history, max_configurations=500).run().result is CheckResult.UNDECIDED
    assert Search(Register(), history).run().result is CheckResult.NOT_LINEARIZABLE


def test_many_unknown_outcomes_are_decided() -> None:
    """Every killed leader leaves some, and the search must not try all their combinations."""
    unknown = [
        f"2-? {action}" for number in range(10) for action in ("remove", f"create c{number}", f"write w{number}")
    ]
    operations = [op(line) for line in ("0-1 create a @1", *unknown, "3-4 write b @9", "5-6 read a @1")]
    assert Search(Register(), operations, max_configurations=10_000).run().result is CheckResult.NOT_LINEARIZABLE


def test_counterexample_is_small() -> None:
    """The counterexample for one stale read in a long history shows only the nearby operations."""
    history = [op("0-1 create v0 @1")]
    for number in range(1, 200):
        start = number * 10
        history.append(op(f"{start}-{start + 2} write v{number} base={number} @{number + 1}"))
        history.append(op(f"{start + 3}-{start + 5} read v{number} @{number + 1}"))
        if number == 150:
            history.append(op(f"{start + 4}-{start + 6} read v{number - 1} @{number}"))
    words = counterexample(Register(), history)
    assert "read k" in words
    assert "-> v149 at version 150" in words
    assert len(words.splitlines()) < 12, words


def test_keys_are_checked_separately() -> None:
    """Keys are checked independently, and the error names the failing key."""
    right = [op("0-1 create a @1"), op("2-3 read a @1")]
    other = [replace(operation, key="other") for operation in right]
    assert assert_linearizable(Register(), [*right, *other]) > 0
    with pytest.raises(NotLinearizable, match="'other'"):
        assert_linearizable(Register(), [*right, *other, replace(op("4-5 read missing"), key="other")])


@given(seeds, st.integers(1, 4), st.integers(1, 20), st.integers(0, 400))
@settings(deadline=None)
def test_linearizability_is_prefix_closed(rng: random.Random, clients: int, count: int, at_ns: int) -> None:
    """Every prefix of a linearizable history is linearizable."""
    history = register_history(rng, clients, count)
    assert check(Register(), cut(history, at_ns)).result is CheckResult.LINEARIZABLE


def test_history_round_trip(tmp_path: Path) -> None:
    """A saved history loads unchanged."""
    history = History()
    for operation in [op("0-1 create a @1"), op("2-? write b base=1"), listed("3-4", "x", "y")]:
        history.add(operation)
    history.save(tmp_path / "history")
    assert load(tmp_path / "history") == history.operations


def test_invalid_operations_are_rejected() -> None:
    """Inconsistent operations and operations beyond the limit cannot be recorded."""
    with pytest.raises(ValueError, match="before its invocation"):
        op("5-4 read a")
    with pytest.raises(ValueError, match="unknown outcome"):
        Operation("c", Action.WRITE, "k", 1, 2, Outcome.UNKNOWN)
    full = History(limit=1)
    full.add(op("0-1 create a"))
    with pytest.raises(OverflowError, match="at most 1"):
        full.add(op("2-3 read a"))
