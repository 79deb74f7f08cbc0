"""A token-bucket rate limiter with one bucket per key, such as per caller."""

from collections import OrderedDict
from collections.abc import Hashable
from typing import Final

_MAX_KEYS: Final = 16_384


class RateLimit:
    """A token-bucket rate limiter that allows each key a burst and then a steady rate.

    Above `_MAX_KEYS` keys, the least recently charged key is forgotten.

    Args:
        per_second: the steady rate, in units of cost.
        burst: the cost that an idle key may spend at once.
    """

    def __init__(self, per_second: float, burst: float) -> None:
        self._per_second = per_second
        self._burst_s = burst / per_second
        self._refilled_at_s: OrderedDict[Hashable, float] = OrderedDict()

    def delay_s(self, key: Hashable, now_s: float) -> float:
        """Returns the seconds until the key is within its rate limit again, or 0 if it is within the limit now."""
        return max(0.0, self._refilled_at_s.get(key, now_s) - now_s - self._burst_s)

    def charge(self, key: Hashable, now_s: float, cost: float = 1) -> None:
        """Takes `cost` tokens from the key's bucket. This always succeeds, so the bucket may go into debt."""
        self._refilled_at_s[key] = max(now_s, self._refilled_at_s.pop(key, now_s)) + cost / self._per_second
        if len(self._refilled_at_s) > _MAX_KEYS:
            self._refilled_at_s.popitem(last=False)
