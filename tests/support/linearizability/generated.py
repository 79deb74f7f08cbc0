"""Generators of linearizable histories, and a brute-force checker for small ones."""

import itertools
import random
from collections.abc import Hashable, Sequence
from dataclasses import replace
from typing import Any

from support.linearizability.history import NEVER_NS, Action, Operation, Outcome
from support.linearizability.models import Model


class SimpleRegister:
    """A minimal register with increasing versions, used to generate histories."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.value: str | None = None
        self.version = 0
        self.known = 0

    def do(self, action: Action, word: str, next_version: int) -> dict[str, Any]:  # noqa: PLR0911 - one return per outcome
        """Performs an action and returns the fields that a client would record."""
        if action is Action.CREATE:
            if self.value is not None:
                return {"value": word, "outcome": Outcome.EXISTS}
            self.value, self.version = word, next_version
            return {"value": word, "version": next_version}
        if self.value is None:
            return {"outcome": Outcome.MISSING}
        if action is Action.READ:
            self.known = self.version
            return {"value": self.value, "version": self.version}
        if action is Action.REMOVE:
            self.value = None
            return {}
        base = self._rng.choice([0, self.known, self.version])
        if base not in {0, self.version}:
            return {"value": word, "base": base, "outcome": Outcome.OUT_OF_DATE}
        self.value, self.version = word, next_version
        return {"value": word, "base": base, "version": next_version}


_ACTIONS = [Action.READ] * 4 + [Action.WRITE] * 4 + [Action.CREATE] * 2 + [Action.REMOVE]


def schedule(rng: random.Random, clients: int, count: int) -> list[tuple[int, int, int, int, str]]:
    """Returns (effect time, number, invocation time, response time, client) tuples, sorted by effect time."""
    free_ns = dict.fromkeys(range(clients), 0)
    history = []
    for number in range(count):
        client = rng.randrange(clients)
        invoked = free_ns[client] + rng.randint(1, 20)
        effect = invoked + rng.randint(0, 40)
        free_ns[client] = effect + rng.randint(0, 40)
        history.append((effect, number, invoked, free_ns[client], f"c{client}"))
    return sorted(history)


def register_history(rng: random.Random, clients: int, count: int, unknown: float = 0.1) -> list[Operation]:
    """Returns a shuffled history of one register."""
    register = SimpleRegister(rng)
    history = []
    for effect, number, invoked, returned, client in schedule(rng, clients, count):
        action = rng.choice(_ACTIONS)
        known = register.do(action, f"v{number}", effect * 1000 + number)
        operation = Operation(client, action, "k", invoked, returned, **known)
        if not operation.observes_only and rng.random() < unknown:
            operation = replace(operation, outcome=Outcome.UNKNOWN, returned_ns=NEVER_NS, version=0)
        history.append(operation)
    for number in range(int(count * unknown)):  # these never take effect
        base = register.known or 1
        invoked = rng.randint(0, 200)
        history.append(
            Operation("cx", Action.WRITE, "k", invoked, NEVER_NS, Outcome.UNKNOWN, value=f"n{number}", base=base)
        )
    rng.shuffle(history)
    return history


def set_history(rng: random.Random, clients: int, count: int, unknown: float = 0.1) -> list[Operation]:
    """Returns a shuffled history of a grow-only set."""
    elements: frozenset[str] = frozenset()
    history = []
    for _, number, invoked, returned, name in schedule(rng, clients, count):
        if rng.random() < 0.4:
            history.append(Operation(name, Action.LIST, "", invoked, returned, elements=elements))
            continue
        fate = rng.random()
        if fate >= unknown / 2:
            elements |= {f"e{number}"}
        outcome = Outcome.UNKNOWN if fate < unknown else Outcome.DONE
        returned_ns = NEVER_NS if fate < unknown else returned
        history.append(Operation(name, Action.ADD, "", invoked, returned_ns, outcome, value=f"e{number}"))
    rng.shuffle(history)
    return history


def brute_force_check[S: Hashable](model: Model[S], operations: Sequence[Operation]) -> bool:
    """Checks linearizability by trying every order with every subset of the unknown operations."""
    known = [operation for operation in operations if operation.outcome is not Outcome.UNKNOWN]
    unknown = [operation for operation in operations if operation.outcome is Outcome.UNKNOWN]
    for count in range(len(unknown) + 1):
        for taken in itertools.combinations(unknown, count):
            for order in itertools.permutations([*known, *taken]):
                if _respects_real_time(order) and _obeys(model, order):
                    return True
    return False


def _respects_real_time(order: Sequence[Operation]) -> bool:
    latest_ns = -1
    for operation in order:
        if operation.returned_ns < latest_ns:
            return False
        latest_ns = max(latest_ns, operation.invoked_ns)
    return True


def _obeys[S: Hashable](model: Model[S], order: Sequence[Operation]) -> bool:
    state: S | None = model.initial()
    for operation in order:
        state = model.step(state, operation) if state is not None else None
    return state is not None
