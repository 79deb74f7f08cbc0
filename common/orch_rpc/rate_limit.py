"""Token buckets, one per key."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

_MAX_KEYS: Final = 16_384


class RateLimit:
    """Allows each key a burst and then a steady rate. The least recently charged keys are forgotten.

    Args:
        per_second: the steady rate, in units of cost.
        burst: the cost that an idle key may spend at once.
    """

    def __init__(self, per_second: float, burst: float) -> None:
        self._per_second = per_second
        self._burst_s = burst / per_second
        self._refilled_at_s: OrderedDict[Hashable, float] = OrderedDict()

    def delay_s(self, key: Hashable, now_s: float) -> float:
        """Returns the time until the key is within its limit again; 0 if it is now."""
        return max(0.0, self._refilled_at_s.get(key, now_s) - now_s - self._burst_s)

    def charge(self, key: Hashable, now_s: float, cost: float = 1) -> None:
        """Spends tokens. The bucket may go into debt."""
        self._refilled_at_s[key] = max(now_s, self._refilled_at_s.pop(key, now_s)) + cost / self._per_second
        if len(self._refilled_at_s) > _MAX_KEYS:
            self._refilled_at_s.popitem(last=False)
