"""Client operations with their invocation and response times, on a shared clock."""

import json
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from enum import StrEnum
from pathlib import Path

#: Response time of an operation without a response. It may take effect at any time after invocation, or never.
NEVER_NS = 1 << 62


class Action(StrEnum):
    """The type of an operation. The models define its meaning."""

    CREATE = "create"
    READ = "read"
    WRITE = "write"
    REMOVE = "remove"
    ADD = "add"
    LIST = "list"


class Outcome(StrEnum):
    """The response that a client received."""

    DONE = "done"
    #: Rejections, which change nothing but reveal something about the state.
    EXISTS = "exists"
    MISSING = "missing"
    OUT_OF_DATE = "out of date"
    #: It may take effect at any later time, or never.
    UNKNOWN = "unknown"


@dataclass(frozen=True)
class Operation:
    """One call by one client."""

    #: Name of the client, for display.
    client: str
    action: Action
    #: The object. Different keys are independent. Empty for sets.
    key: str
    #: Time of the invocation.
    invoked_ns: int
    #: Time of the response, or NEVER_NS if the outcome is unknown.
    returned_ns: int
    outcome: Outcome = Outcome.DONE
    #: The value written or read, or the element added to a set.
    value: str = ""
    #: The version that a write expects, or 0 for an unconditional write.
    base: int = 0
    #: The version written or read, or 0 if unknown.
    version: int = 0
    #: The result of a list operation.
    elements: frozenset[str] = frozenset()

    def __post_init__(self) -> None:
        if self.returned_ns < self.invoked_ns:
            raise ValueError(
                f"{self.client} has a response before its invocation: {self.invoked_ns} > {self.returned_ns}"
            )
        if (self.outcome is Outcome.UNKNOWN) != (self.returned_ns == NEVER_NS):
            raise ValueError(f"{self.client}: NEVER_NS must be used if and only if there is an unknown outcome")

    @property
    def observes_only(self) -> bool:
        """Whether the operation leaves the state unchanged."""
        refused = self.outcome in {Outcome.EXISTS, Outcome.MISSING, Outcome.OUT_OF_DATE}
        return refused or self.action in {Action.READ, Action.LIST}

    def describe(self, start_ns: int) -> str:
        """Formats the operation as one line, with times in milliseconds since ``start_ns``."""
        invoked_ms = (self.invoked_ns - start_ns) / 1e6
        ended = "   never" if self.returned_ns == NEVER_NS else f"{(self.returned_ns - start_ns) / 1e6:8.3f}"
        return (
            f"{invoked_ms:8.3f} to {ended} ms  {self.client:8} {self._format_request():34} -> {self._format_response()}"
        )

    def _format_request(self) -> str:
        words = [self.action.value]
        if self.key:
            words.append(self.key)
        if self.action not in {Action.READ, Action.LIST, Action.REMOVE}:
            words.append(self.value)
        if self.base:
            words.append(f"if version {self.base}")
        return " ".join(words)

    def _format_response(self) -> str:
        if self.outcome is not Outcome.DONE:
            return str(self.outcome)
        version = f" at version {self.version}" if self.version else ""
        if self.action is Action.READ:
            return f"{self.value}{version}"
        if self.action is Action.LIST:
            return "{" + ", ".join(sorted(self.elements)) + "}"
        return f"done{version}"


class History:
    """Records operations as they complete.

    Args:
        now_ns: The clock shared by all clients.
        limit: The maximum number of operations.
    """

    def __init__(self, now_ns: Callable[[], int] = time.monotonic_ns, limit: int = 200_000) -> None:
        self.now_ns = now_ns
        self._limit = limit
        self.operations: list[Operation] = []
        #: Counts, by reason, of calls that definitely failed and reveal nothing about the state.
        self.refused: dict[str, int] = {}

    def add(self, operation: Operation) -> None:
        """Records an operation.

        Raises:
            OverflowError: The history is full.
        """
        if len(self.operations) >= self._limit:
            raise OverflowError(f"a history holds at most {self._limit} operations: make the run shorter")
        if operation.outcome is Outcome.UNKNOWN and operation.observes_only:
            return  # a read without a response carries no information
        self.operations.append(operation)

    def refuse(self, reason: str) -> None:
        """Counts a call that definitely failed."""
        self.refused[reason] = self.refused.get(reason, 0) + 1

    def save(self, file: Path) -> None:
        """Writes a line of JSON for each operation."""
        with file.open("w", encoding="utf-8") as out:
            for operation in self.operations:
                out.write(json.dumps({**asdict(operation), "elements": sorted(operation.elements)}) + "\n")

    def summary(self) -> str:
        """Returns the number of operations per action and outcome."""
        counts: dict[str, int] = {}
        for operation in self.operations:
            name = f"{operation.action} {operation.outcome}"
            counts[name] = counts.get(name, 0) + 1
        parts = [f"{name}: {count}" for name, count in sorted(counts.items())]
        parts += [f"not done, {reason}: {count}" for reason, count in sorted(self.refused.items())]
        return ", ".join(parts)


def load(file: Path) -> list[Operation]:
    """Reads what `History.save` wrote."""
    found = []
    for line in file.read_text(encoding="utf-8").splitlines():
        fields = json.loads(line)
        fields |= {
            "action": Action(fields["action"]),
            "outcome": Outcome(fields["outcome"]),
            "elements": frozenset(fields["elements"]),
        }
        found.append(Operation(**fields))
    return found


def by_key(operations: Iterable[Operation]) -> dict[str, list[Operation]]:
    """Groups operations by key. Each key can be checked separately (Herlihy and Wing, 1990, locality)."""
    parts: dict[str, list[Operation]] = {}
    for operation in operations:
        parts.setdefault(operation.key, []).append(operation)
    return parts


def cut(operations: Iterable[Operation], at_ns: int) -> list[Operation]:
    """Returns the history as of `at_ns`. Writes pending at that time get an unknown outcome."""
    kept = []
    for operation in operations:
        if operation.returned_ns <= at_ns:
            kept.append(operation)
        elif operation.invoked_ns <= at_ns and not operation.observes_only:
            fields = {**operation.__dict__, "returned_ns": NEVER_NS, "outcome": Outcome.UNKNOWN, "version": 0}
            kept.append(Operation(**fields))
    return kept


@contextmanager
def saved_on_failure(history: History, file: Path) -> Iterator[None]:
    """Saves the history if the block fails, and adds its path to the error."""
    try:
        yield
    except BaseException as error:
        history.save(file)
        error.add_note(f"the recorded history: {file}")
        raise
