"""The IDs of clusters, nodes and all other objects."""

from __future__ import annotations

import random
from typing import Final

_DIGITS: Final = "0123456789abcdefghijklmnopqrstuvwxyz"
#: 25 base-36 digits hold 129 bits, as in Swarm.
ID_LENGTH: Final = 25


def new_id(rng: random.Random | None = None) -> str:
    """Returns a new random ID. Only simulations pass their own random number generator."""
    # Draw one number for all digits, because each draw is a system call.
    number = (rng or random.SystemRandom()).randrange(len(_DIGITS) ** ID_LENGTH)
    digits = []
    for _ in range(ID_LENGTH):
        number, digit = divmod(number, len(_DIGITS))
        digits.append(_DIGITS[digit])
    return "".join(digits)
