"""The sequential specifications that histories are checked against."""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from support.linearizability.history import NEVER_NS, Action, Operation, Outcome

_WRITES = frozenset({Action.CREATE, Action.WRITE})


class Model[S: Hashable](Protocol):
    """A sequential object with states of type S."""

    def initial(self) -> S:
        """Returns the initial state."""
        ...

    def step(self, state: S, operation: Operation) -> S | None:
        """Returns the state after an operation, or None if its outcome is impossible in this state.

        An operation with an unknown outcome is treated as if it took effect.
        """
        ...

    def deadlines(self, operations: Sequence[Operation]) -> list[tuple[Operation, int]]:
        """Pairs each operation with the latest time at which it can have taken effect.

        The time is NEVER_NS for optional operations. Operations that cannot affect the result are omitted.
        No operation may have read the value of an optional one, because the checker treats those as interchangeable.
        """
        ...

    def describe(self, state: S) -> str:
        """Formats a state for display."""
        ...


@dataclass(frozen=True)
class RegisterState:
    """A versioned object that may be absent."""

    #: The value, or None if the object does not exist.
    value: str | None = None
    #: The version, or 0 if no client has observed it.
    version: int = 0
    #: An exclusive lower bound on the version. Versions increase even across removals.
    above: int = 0


class Register:
    """An object that supports create, read, remove and optionally conditional writes.

    Every written value is unique. After a write with an unknown outcome, the version is unknown until it is read.
    """

    def initial(self) -> RegisterState:
        """Returns the state without an object."""
        return RegisterState()

    def step(self, state: RegisterState, operation: Operation) -> RegisterState | None:  # noqa: PLR0911 - one return per rule
        """Returns the state after an operation, or None if its outcome is impossible."""
        if operation.outcome is Outcome.MISSING:
            return state if state.value is None else None
        if operation.action is Action.CREATE:
            if operation.outcome is Outcome.EXISTS:
                return state if state.value is not None else None
            return self._written(state, operation) if state.value is None else None
        if state.value is None:
            return None
        if operation.outcome is Outcome.OUT_OF_DATE:
            return state if state.version != operation.base else None
        if operation.action is Action.REMOVE:
            return RegisterState(above=max(state.above, state.version))
        if operation.action is Action.READ:
            if state.value != operation.value:
                return None
            return self._at_version(state, operation.version)
        if operation.action is Action.WRITE:
            based = self._at_version(state, operation.base) if operation.base else state
            return None if based is None else self._written(based, operation)
        raise ValueError(f"a register has no {operation.action}")

    @staticmethod
    def _at_version(state: RegisterState, version: int) -> RegisterState | None:
        if state.version:
            return state if state.version == version else None
        return replace(state, version=version) if version > state.above else None

    @staticmethod
    def _written(state: RegisterState, operation: Operation) -> RegisterState | None:
        above = max(state.above, state.version)
        if operation.version and operation.version <= above:
            return None
        return RegisterState(operation.value, operation.version, above)

    def deadlines(self, operations: Sequence[Operation]) -> list[tuple[Operation, int]]:
        """Returns the deadlines. A write must take effect before any read of its value returns."""
        seen: dict[str, int] = {}
        for operation in operations:
            if operation.action is Action.READ and operation.outcome is Outcome.DONE:
                seen[operation.value] = min(seen.get(operation.value, NEVER_NS), operation.returned_ns)
        return [
            (
                operation,
                seen.get(operation.value, NEVER_NS)
                if operation.action in _WRITES and operation.outcome is Outcome.UNKNOWN
                else operation.returned_ns,
            )
            for operation in operations
        ]

    def describe(self, state: RegisterState) -> str:
        """Formats the value and its version."""
        if state.value is None:
            return "no object"
        return f"{state.value} at " + (
            f"version {state.version}" if state.version else f"an unknown version above {state.above}"
        )


class GrowingSet:
    """A grow-only set that supports adding unique elements and listing all of them."""

    def initial(self) -> frozenset[str]:
        """Returns the empty set."""
        return frozenset()

    def step(self, state: frozenset[str], operation: Operation) -> frozenset[str] | None:
        """Returns the set after an operation, or None if its outcome is impossible."""
        if operation.action is Action.LIST:
            return state if state == operation.elements else None
        if operation.action is not Action.ADD:
            raise ValueError(f"a set has no {operation.action}")
        if operation.outcome is Outcome.EXISTS:
            return state if operation.value in state else None
        return None if operation.value in state else state | {operation.value}

    def deadlines(self, operations: Sequence[Operation]) -> list[tuple[Operation, int]]:
        """Returns the deadlines. An addition precedes its first observation; unknown, unseen ones are omitted."""
        seen: dict[str, int] = {}
        for operation in operations:
            observed = (
                operation.elements
                if operation.action is Action.LIST
                else {operation.value}
                if operation.outcome is Outcome.EXISTS
                else ()
            )
            for element in observed:
                seen[element] = min(seen.get(element, NEVER_NS), operation.returned_ns)
        return [
            (
                operation,
                operation.returned_ns
                if operation.observes_only
                else min(operation.returned_ns, seen.get(operation.value, NEVER_NS)),
            )
            for operation in operations
            if operation.outcome is not Outcome.UNKNOWN or operation.value in seen
        ]

    def describe(self, state: frozenset[str]) -> str:
        """Formats the elements."""
        return f"{len(state)} elements: {', '.join(sorted(state))}"
