"""A cache of compiled config fragments. The tasks of a service have nearly identical configs."""

from __future__ import annotations

import marshal
from collections.abc import Callable
from typing import TypeVar

_T = TypeVar("_T")
_MAX_ENTRIES = 256
_cache: dict[tuple[str, bytes], bytes] = {}


def cached(part: str, value: object, compute: Callable[[], _T]) -> _T:
    """Returns the result of `compute`, or a fresh copy of the cached result for an equal `value`.

    `part` names the kind of value. The result must be plain JSON data and depend only on `value`. Exceptions and values
    that are not plain data are not cached. Keys are type-sensitive, so True and 1 differ.
    """
    try:
        key = (part, marshal.dumps(value, 2))  # type: ignore[arg-type]  # other types raise ValueError
    except ValueError:
        return compute()
    known = _cache.get(key)
    if known is None:
        result = compute()
        if len(_cache) >= _MAX_ENTRIES:
            _cache.clear()
        _cache[key] = marshal.dumps(result, 2)  # type: ignore[arg-type]  # plain JSON data
        return result
    copy: _T = marshal.loads(known)  # noqa: S302 -- written by this process a moment ago
    return copy
