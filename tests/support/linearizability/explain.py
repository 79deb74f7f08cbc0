"""Checks a history and reports a small, readable counterexample if it is not linearizable."""

from collections.abc import Hashable, Sequence

from support.linearizability.checker import CheckResult, Finding, Search
from support.linearizability.history import NEVER_NS, Operation, by_key, cut
from support.linearizability.models import Model

#: Search limit while shrinking. Reaching it only makes the counterexample longer.
_SHRINK_CONFIGURATIONS = 20_000
#: Maximum number of searches per counterexample.
_SHRINK_SEARCHES = 2_000
_SHOWN_OPERATIONS = 24


class NotLinearizable(AssertionError):  # noqa: N818 - named after the result
    """The operations on an object have no valid order, or none was found within the limit."""


def assert_linearizable[S: Hashable](model: Model[S], operations: Sequence[Operation]) -> int:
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
        if finding.result is CheckResult.UNDECIDED:
            raise NotLinearizable(
                f"key {key!r}: undecided after {finding.configurations} configurations of {len(part)} operations; "
                f"shorten the run, or use more keys"
            )
        if finding.result is CheckResult.NOT_LINEARIZABLE:
            raise NotLinearizable(f"key {key!r}: {counterexample(model, part)}")
    return total


def counterexample[S: Hashable](model: Model[S], operations: Sequence[Operation]) -> str:
    """Describes why one key's history is not linearizable."""
    failing = _shortest_prefix(model, operations)
    before, failing = _from_last_quiescence(model, failing)
    failing = _drop_irrelevant(model, failing, before)
    start = sorted(failing, key=lambda operation: operation.invoked_ns)
    shown = start[-_SHOWN_OPERATIONS:]
    start_ns = shown[0].invoked_ns if shown else 0
    deepest = max((Search(model, failing).run(state) for state in before), key=lambda found: len(found.order))
    lines = [
        f"no order of these {len(failing)} operations (of {len(operations)}) obeys the rules.",
        "  initial state: " + ", or ".join(sorted(model.describe(state) for state in before)),
        *([f"  ... {len(start) - len(shown)} earlier operations ..."] if len(start) > len(shown) else []),
        *(f"  {operation.describe(start_ns)}" for operation in shown),
        *_describe_longest_order(model, failing, deepest, start_ns),
    ]
    return "\n".join(lines)


def _describe_longest_order[S: Hashable](
    model: Model[S], failing: Sequence[Operation], deepest: Finding[S], start_ns: int
) -> list[str]:
    """Describes the longest valid order and the operations that cannot follow it."""
    done = {id(operation) for operation in deepest.order}
    left = [operation for operation in failing if id(operation) not in done and operation.returned_ns != NEVER_NS]
    return [
        f"  the longest valid order, {len(deepest.order)} operations, ends with: {model.describe(deepest.state)}",
        "  where none of these may follow:",
        *(
            f"  {operation.describe(start_ns)}"
            for operation in sorted(left, key=lambda operation: operation.returned_ns)[:5]
        ),
    ]


def _fails[S: Hashable](model: Model[S], operations: Sequence[Operation], initial: S) -> bool:
    search = Search(model, operations, max_configurations=_SHRINK_CONFIGURATIONS)
    return search.run(initial).result is CheckResult.NOT_LINEARIZABLE


def _shortest_prefix[S: Hashable](model: Model[S], operations: Sequence[Operation]) -> list[Operation]:
    """Returns the shortest failing prefix. Bisection works because linearizability is prefix-closed."""
    responses = sorted({operation.returned_ns for operation in operations if operation.returned_ns != NEVER_NS})
    low, high = 0, len(responses) - 1
    while low < high:
        middle = (low + high) // 2
        if _fails(model, cut(operations, responses[middle]), model.initial()):
            high = middle
        else:
            low = middle + 1
    prefix = cut(operations, responses[high])
    return prefix if _fails(model, prefix, model.initial()) else list(operations)


def _from_last_quiescence[S: Hashable](
    model: Model[S], operations: Sequence[Operation]
) -> tuple[set[S], list[Operation]]:
    """Returns the possible states at the last quiescent point and the operations after it."""
    deadlines = model.deadlines(operations)
    events = sorted(
        [(operation.invoked_ns, 1) for operation, _ in deadlines] + [(latest_ns, -1) for _, latest_ns in deadlines]
    )
    # A response and an invocation with the same timestamp overlap.
    events.sort(key=lambda event: (event[0], -event[1]))
    pending, quiescent = 0, []
    for at_ns, change in events:
        pending += change
        if pending == 0 and at_ns != NEVER_NS:
            quiescent.append(at_ns)
    for quiescent_ns in reversed(quiescent):
        before = [operation for operation, latest_ns in deadlines if latest_ns <= quiescent_ns]
        after = [operation for operation in operations if operation.invoked_ns > quiescent_ns]
        if not after:
            continue
        states = Search(model, before, max_configurations=_SHRINK_CONFIGURATIONS).final_states()
        if states and all(_fails(model, after, state) for state in states):
            return states, after
    return {model.initial()}, list(operations)


def _drop_irrelevant[S: Hashable](model: Model[S], operations: Sequence[Operation], before: set[S]) -> list[Operation]:
    """Drops reads and rejected operations as long as the history still fails.

    Writes are kept so that every value read has a visible source.
    """
    kept = sorted(operations, key=lambda operation: operation.invoked_ns)
    searches = 0
    for operation in [candidate for candidate in kept if candidate.observes_only]:
        searches += len(before)
        if searches > _SHRINK_SEARCHES:
            break
        fewer = [candidate for candidate in kept if candidate is not operation]
        if all(_fails(model, fewer, state) for state in before):
            kept = fewer
    return kept
