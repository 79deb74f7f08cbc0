"""JSON for those who cannot wait: the half of the standard library's `json` that is written in C.

The other half imports `re`, which takes a third of the time of a short command. Whatever the quick half does not do,
because this Python has none, or a value or text is not as it should be, the whole module does, or refuses.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


class _Wish:
    """What `json.JSONDecoder` tells its scanner by default."""

    strict = True
    object_hook = object_pairs_hook = array_hook = None
    parse_float, parse_int, parse_constant = float, int, float


def dumps(value: object) -> bytes:
    """The shortest JSON of a value, in ASCII.

    Raises:
        TypeError, ValueError: it has none.
    """
    try:
        from _json import encode_basestring_ascii, make_encoder  # noqa: PLC0415 -- not every Python has it

        # No marks against circles, no other kinds of values, no indentation; the separators; not sorted, nothing
        # skipped, no NaN.
        encode: Any = make_encoder(None, None, encode_basestring_ascii, None, ":", ",", False, False, False)  # type: ignore[arg-type]  # noqa: FBT003
        return "".join(encode(value, 0)).encode("ascii")
    except Exception:
        import json  # noqa: PLC0415 -- slow

        return json.dumps(value, separators=(",", ":"), allow_nan=False).encode("ascii")


def loads(content: bytes) -> Any:
    """The value of JSON.

    Raises:
        ValueError, RecursionError: it is none.
    """
    try:
        from _json import make_scanner  # noqa: PLC0415 -- not every Python has it

        text = content.decode("ascii")
        value, end = make_scanner(_Wish)(text, 0)  # type: ignore[arg-type]
        if end == len(text):
            return value
    except Exception:  # noqa: S110 -- the whole module says what is wrong
        pass
    import json  # noqa: PLC0415 -- slow

    return json.loads(content)
