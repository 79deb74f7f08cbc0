"""The IDs of clusters, nodes and all other objects.

The leader chooses IDs at random. A node must not choose one, because users refer to objects by ID prefixes, and a
chosen ID could start with the name of somebody else's service. So a task that a node creates while no leader is
reachable gets the successor of the ID of the task that it replaces, and the leader checks that (decision 127).
"""

import math
import random
import re
from typing import Final

_DIGITS: Final = "0123456789abcdefghijklmnopqrstuvwxyz"
_BASE: Final = len(_DIGITS)
#: 25 base-36 digits hold 129 bits, as in Swarm.
ID_LENGTH: Final = 25
_ID: Final = re.compile(f"[{_DIGITS}]{{{ID_LENGTH}}}")
#: The minimum length of an ID prefix where short names are accepted too. A shorter word such as "db" would too often
#: match the start of a random ID.
SHORTEST_PREFIX: Final = 4
#: The number of IDs that start with the same `SHORTEST_PREFIX` digits.
_TAILS: Final[int] = _BASE ** (ID_LENGTH - SHORTEST_PREFIX)
#: The distance between an ID and its successor. As in Fibonacci hashing, it is the golden section of `_TAILS`, which
#: keeps the short IDs of all successors apart. It is rounded to a number that has an inverse modulo `_TAILS`.
_STEP: Final = (math.isqrt(5 * _TAILS**2) - _TAILS) // 2 // _BASE * _BASE + 1
#: How often a task may have been replaced without a leader. This is also the number of IDs that a node can choose from.
_SUCCESSORS: Final = 1_000_000


def new_id(rng: random.Random | None = None) -> str:
    """Returns a new random ID. Only simulations pass their own random number generator."""
    # Draw one number for all digits, because each draw is a system call.
    return _digits((rng or random.SystemRandom()).randrange(_BASE**ID_LENGTH))


def successor_id(task_id: str) -> str:
    """Returns the ID for a task that a node creates to replace the task `task_id`.

    The first digits stay the same, so a node cannot reach an ID that starts with a given word by replacing a task again
    and again.
    """
    head, tail = divmod(int(task_id, _BASE), _TAILS)
    return _digits(head * _TAILS + (tail + _STEP) % _TAILS)[::-1]


def is_successor(candidate: str, task_id: str) -> bool:
    """Returns whether `candidate` results from applying `successor_id` to `task_id` once or several times.

    A node forgets the older replacements of a task that keeps failing, so the leader may not see the IDs in between.
    With a hash as the successor, the leader would have to compute all of them.
    """
    if not _ID.fullmatch(candidate):
        return False
    number, original = int(candidate, _BASE), int(task_id, _BASE)
    steps = (number - original) * pow(_STEP, -1, _TAILS) % _TAILS
    return number // _TAILS == original // _TAILS and 1 <= steps <= _SUCCESSORS


def _digits(number: int) -> str:
    """Returns the digits of a number, with the least significant first."""
    digits = []
    for _ in range(ID_LENGTH):
        number, digit = divmod(number, _BASE)
        digits.append(_DIGITS[digit])
    return "".join(digits)
