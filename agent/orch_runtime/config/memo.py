"""A cache of compiled config fragments. The tasks of a service have nearly identical configs."""

from __future__ import annotations

import marshal
from collections.abc import Callable
from typing import TypeVar

_T = TypeVar("_T")
_MOST = 256
_known: dict[tuple[str, bytes], bytes] = {}


def remembered(part: str, value: object, compile_it: Callable[[], _T]) -> _T:
    """Returns the result of `compile_it`, or a fresh copy of the cached result for an equal `value`.

    `part` names the kind of value. The result must be plain JSON data and depend only on `value`. Exceptions and values
    that are not plain data are not cached. Keys are type-sensitive, so True and 1 differ.
    """
    try:
        key = (part, marshal.dumps(value, 2))  # type: ignore[arg-type]  # other types raise ValueError
    except ValueError:
        return compile_it()
    known = _known.get(key)
    if known is None:
        made = compile_it()
        if len(_known) >= _MOST:
            _known.clear()
        _known[key] = marshal.dumps(made, 2)  # type: ignore[arg-type]  # plain JSON data
        return made
    copy: _T = marshal.loads(known)  # noqa: S302 -- written by this process a moment ago
    return copy
