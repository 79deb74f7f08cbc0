"""Checks whether a history is linearizable: whether some order consistent with real time satisfies the model.

The search is Wing and Gong's (1993) with Lowe's memoisation (2017). The problem is NP-complete, so the search has a
limit and reports when it reaches it.
"""

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from enum import Enum

from support.linearizability.history import NEVER_NS, Action, Operation
from support.linearizability.models import Model

#: Maximum configurations (linearized operations, state) per search. Each takes about 300 bytes.
MAX_CONFIGURATIONS = 1_000_000


class CheckResult(Enum):
    """The outcome of a search."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    #: The search reached its limit.
    UNDECIDED = "undecided"


@dataclass(frozen=True)
class Finding[S: Hashable]:
    """The result of a search."""

    result: CheckResult
    #: A valid order of all operations, or the longest valid prefix found.
    order: list[Operation]
    #: The state after ``order``.
    state: S
    #: Number of configurations visited.
    configurations: int


@dataclass
class _Frame[S: Hashable]:
    """A frame of the search stack: a state and the operations left to try from it."""

    state: S
    candidates: Iterator[int]
    chosen: int = -1


@dataclass
class Search[S: Hashable]:
    """A search for a linearization.

    Args:
        model: The sequential specification.
        operations: The history, in any order.
        max_configurations: The search limit.
    """

    model: Model[S]
    operations: Sequence[Operation]
    max_configurations: int = MAX_CONFIGURATIONS
    #: Required operations followed by optional ones, each group in invocation order.
    _sorted: list[Operation] = field(init=False)
    _latest_ns: list[int] = field(init=False)
    _required: int = field(init=False)
    _next: list[int] = field(init=False)
    _previous: list[int] = field(init=False)

    def __post_init__(self) -> None:
        ranked = sorted(
            self.model.deadlines(self.operations),
            key=lambda candidate: (candidate[1] == NEVER_NS, candidate[0].invoked_ns, candidate[1]),
        )
        self._sorted = [operation for operation, _ in ranked]
        self._latest_ns = [latest for _, latest in ranked]
        self._required = sum(1 for latest in self._latest_ns if latest != NEVER_NS)
        # A circular doubly linked list of the remaining required operations. The last slot is the sentinel.
        self._next = [(number + 1) % (self._required + 1) for number in range(self._required + 1)]
        self._previous = [(number - 1) % (self._required + 1) for number in range(self._required + 1)]

    def run(self, initial: S | None = None) -> Finding[S]:
        """Searches deterministically for one valid order."""
        for finding in self._search(self.model.initial() if initial is None else initial):
            return finding
        raise AssertionError("the search produced no result")

    def final_states(self, initial: S | None = None) -> set[S] | None:
        """Returns all possible final states of a complete history, or None if the limit was reached."""
        if self._required != len(self._sorted):
            raise ValueError("an operation of unknown outcome may take effect after the history's end")
        states = set()
        for finding in self._search(self.model.initial() if initial is None else initial):
            if finding.result is CheckResult.UNDECIDED:
                return None
            if finding.result is CheckResult.LINEARIZABLE:
                states.add(finding.state)
        return states

    def _search(self, initial: S) -> Iterator[Finding[S]]:
        """Yields each valid order, or the reason why none was found."""
        end = self._required
        done, longest = 0, 0
        seen: set[tuple[int, int, S]] = set()
        frames = [_Frame(initial, self._candidates(0))]
        best, best_state = self._order(frames), initial
        found = False
        while frames:
            frame = frames[-1]
            if self._next[end] == end:
                found = True
                yield Finding(CheckResult.LINEARIZABLE, self._order(frames), frame.state, len(seen))
                done = self._backtrack(frames, done)
                continue
            chosen = next(frame.candidates, None)
            if chosen is None:
                if len(frames) > longest:
                    longest, best, best_state = len(frames), self._order(frames), frame.state
                done = self._backtrack(frames, done)
                continue
            state = self.model.step(frame.state, self._sorted[chosen])
            if state is None:
                continue
            now_done = done | 1 << chosen
            # All operations before `first` are done. Shifting them out keeps the bit set small.
            first = self._next[end] if self._next[end] != chosen else self._next[chosen]
            configuration = (first, now_done >> first, state)
            if configuration in seen:
                continue
            if len(seen) >= self.max_configurations:
                yield Finding(CheckResult.UNDECIDED, best, best_state, len(seen))
                return
            seen.add(configuration)
            frame.chosen, done = chosen, now_done
            if chosen < end:
                self._unlink(chosen)
            frames.append(_Frame(state, self._candidates(done)))
        if not found:
            yield Finding(CheckResult.NOT_LINEARIZABLE, best, best_state, len(seen))

    def _candidates(self, done: int) -> Iterator[int]:
        """Returns the operations invoked before the earliest remaining response.

        The result is computed eagerly because deeper frames modify the list.
        """
        first_return_ns = NEVER_NS
        found = []
        number = self._next[self._required]
        while number != self._required and self._sorted[number].invoked_ns <= first_return_ns:
            found.append(number)
            first_return_ns = min(first_return_ns, self._latest_ns[number])
            number = self._next[number]
        found = [number for number in found if self._sorted[number].invoked_ns <= first_return_ns]
        # Try optional operations last, since they usually did not take effect. Nobody has read their values, so those
        # with the same action and condition are interchangeable. Trying each would take exponential time.
        optional: dict[tuple[Action, int], int] = {}
        for number in range(self._required, len(self._sorted)):
            operation = self._sorted[number]
            if operation.invoked_ns > first_return_ns:
                break
            if not done >> number & 1:
                optional.setdefault((operation.action, operation.base), number)
        return iter([*found, *optional.values()])

    def _backtrack(self, frames: list[_Frame[S]], done: int) -> int:
        """Pops a frame, undoes its operation and returns the updated bit set."""
        frames.pop()
        if not frames:
            return 0
        chosen = frames[-1].chosen
        frames[-1].chosen = -1
        if chosen < self._required:
            self._relink(chosen)
        return done & ~(1 << chosen)

    def _order(self, frames: list[_Frame[S]]) -> list[Operation]:
        return [self._sorted[frame.chosen] for frame in frames if frame.chosen >= 0]

    def _unlink(self, number: int) -> None:
        before, after = self._previous[number], self._next[number]
        self._next[before], self._previous[after] = after, before

    def _relink(self, number: int) -> None:
        self._next[self._previous[number]] = self._previous[self._next[number]] = number


def check[S: Hashable](model: Model[S], operations: Sequence[Operation], *, initial: S | None = None) -> Finding[S]:
    """Searches for a linearization of the operations on one object."""
    return Search(model, operations).run(initial)
