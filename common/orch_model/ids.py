"""The IDs of clusters, nodes and all other objects."""

from __future__ import annotations

import random
from typing import Final

_DIGITS: Final = "0123456789abcdefghijklmnopqrstuvwxyz"
#: 25 base-36 digits hold 129 bits, as in Swarm.
ID_LENGTH: Final = 25


def new_id(rng: random.Random | None = None) -> str:
    """Returns a random ID. Only simulations pass a generator of their own."""
    return "".join((rng or random.SystemRandom()).choices(_DIGITS, k=ID_LENGTH))
