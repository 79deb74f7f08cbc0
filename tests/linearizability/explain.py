"""Checks a history and reports a small, readable counterexample if it is not linearizable."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import TypeVar

from linearizability.checker import Finding, Search, Verdict
from linearizability.history import NEVER_NS, Operation, by_key, cut
from linearizability.models import Model

S = TypeVar("S", bound=Hashable)

#: Search limit while shrinking. Reaching it only makes the counterexample longer.
_SHRINK_CONFIGURATIONS = 20_000
#: Maximum number of searches per counterexample.
_SHRINK_SEARCHES = 2_000
_SHOWN_OPERATIONS = 24


class NotLinearizable(AssertionError):  # noqa: N818 - says it all
    """The operations on an object have no valid order, or none was found within the limit."""


def assert_linearizable(model: Model[S], operations: Sequence[Operation]) -> int:
    """Checks each key of a history.

    Args:
        model: The specification of one key.
        operations: The history.

    Returns:
        The number of configurations visited.

    Raises:
        NotLinearizable: The check failed. The message contains a counterexample.
    """
    total = 0
    for key, part in by_key(operations).items():
        finding = Search(model, part).run()
        total += finding.configurations
        if finding.verdict is Verdict.UNDECIDED:
            raise NotLinearizable(
                f"key {key!r}: undecided after {finding.configurations} configurations of {len(part)} operations; "
                f"shorten the run, or use more keys"
            )
        if finding.verdict is Verdict.NOT_LINEARIZABLE:
            raise NotLinearizable(f"key {key!r}: {counter_example(model, part)}")
    return total


def counter_example(model: Model[S], operations: Sequence[Operation]) -> str:
    """Describes why one key's history is not linearizable."""
    failing = _shortest_prefix(model, operations)
    before, failing = _from_last_rest(model, failing)
    failing = _without_needless(model, failing, before)
    start = sorted(failing, key=lambda one: one.invoked_ns)
    shown = start[-_SHOWN_OPERATIONS:]
    start_ns = shown[0].invoked_ns if shown else 0
    deepest = max((Search(model, failing).run(state) for state in before), key=lambda found: len(found.order))
    lines = [
        f"no order of these {len(failing)} operations (of {len(operations)}) obeys the rules.",
        "  at first: " + ", or ".join(sorted(model.told(state) for state in before)),
        *([f"  ... {len(start) - len(shown)} earlier operations ..."] if len(start) > len(shown) else []),
        *(f"  {one.told(start_ns)}" for one in shown),
        *_how_far(model, failing, deepest, start_ns),
    ]
    return "\n".join(lines)


def _how_far(model: Model[S], failing: Sequence[Operation], deepest: Finding[S], start_ns: int) -> list[str]:
    """Describes the longest valid order and the operations that cannot follow it."""
    done = {id(one) for one in deepest.order}
    left = [one for one in failing if id(one) not in done and one.answered_ns != NEVER_NS]
    return [
        f"  the longest order that obeys them, {len(deepest.order)} operations, ends with: {model.told(deepest.state)}",
        "  where none of these may follow:",
        *(f"  {one.told(start_ns)}" for one in sorted(left, key=lambda one: one.answered_ns)[:5]),
    ]


def _fails(model: Model[S], operations: Sequence[Operation], initial: S) -> bool:
    search = Search(model, operations, max_configurations=_SHRINK_CONFIGURATIONS)
    return search.run(initial).verdict is Verdict.NOT_LINEARIZABLE


def _shortest_prefix(model: Model[S], operations: Sequence[Operation]) -> list[Operation]:
    """Returns the shortest failing prefix. Bisection works because linearizability is prefix-closed."""
    answers = sorted({one.answered_ns for one in operations if one.answered_ns != NEVER_NS})
    low, high = 0, len(answers) - 1
    while low < high:
        middle = (low + high) // 2
        if _fails(model, cut(operations, answers[middle]), model.initial()):
            high = middle
        else:
            low = middle + 1
    prefix = cut(operations, answers[high])
    return prefix if _fails(model, prefix, model.initial()) else list(operations)


def _from_last_rest(model: Model[S], operations: Sequence[Operation]) -> tuple[set[S], list[Operation]]:
    """Returns the possible states at the last quiescent point and the operations after it."""
    bounded = model.bounded(operations)
    events = sorted([(one.invoked_ns, 1) for one, _ in bounded] + [(latest_ns, -1) for _, latest_ns in bounded])
    # A response and an invocation with the same timestamp overlap.
    events.sort(key=lambda event: (event[0], -event[1]))
    under_way, rests = 0, []
    for at_ns, change in events:
        under_way += change
        if under_way == 0 and at_ns != NEVER_NS:
            rests.append(at_ns)
    for rest_ns in reversed(rests):
        before = [one for one, latest_ns in bounded if latest_ns <= rest_ns]
        after = [one for one in operations if one.invoked_ns > rest_ns]
        if not after:
            continue
        states = Search(model, before, max_configurations=_SHRINK_CONFIGURATIONS).final_states()
        if states and all(_fails(model, after, state) for state in states):
            return states, after
    return {model.initial()}, list(operations)


def _without_needless(model: Model[S], operations: Sequence[Operation], before: set[S]) -> list[Operation]:
    """Drops reads and rejected operations as long as the history still fails.

    Writes are kept so that every value read has a visible source.
    """
    kept = sorted(operations, key=lambda one: one.invoked_ns)
    searches = 0
    for one in [each for each in kept if each.observes_only]:
        searches += len(before)
        if searches > _SHRINK_SEARCHES:
            break
        fewer = [each for each in kept if each is not one]
        if all(_fails(model, fewer, state) for state in before):
            kept = fewer
    return kept
