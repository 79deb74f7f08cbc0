"""JSON with a short import time, using only the C accelerator of the standard `json` module.

Importing `json` also imports `re`, which takes a third of a short command's run time. These functions fall back to
`json` if the accelerator is missing or rejects the input.
"""

from __future__ import annotations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


class _ScannerOptions:
    """The default options that `json.JSONDecoder` passes to its scanner."""

    strict = True
    object_hook = object_pairs_hook = array_hook = None
    parse_float, parse_int, parse_constant = float, int, float


def dumps(value: object) -> bytes:
    """Encodes a value as compact ASCII JSON.

    Raises:
        TypeError, ValueError: the value cannot be encoded.
    """
    try:
        from _json import encode_basestring_ascii, make_encoder  # noqa: PLC0415 -- not every Python has it

        # Arguments: markers, default, encoder, indent, the two separators, sort_keys, skipkeys, allow_nan.
        encode: Any = make_encoder(None, None, encode_basestring_ascii, None, ":", ",", False, False, False)  # type: ignore[arg-type]  # noqa: FBT003
        return "".join(encode(value, 0)).encode("ascii")
    except Exception:
        import json  # noqa: PLC0415 -- slow to import

        return json.dumps(value, separators=(",", ":"), allow_nan=False).encode("ascii")


def loads(content: bytes) -> Any:
    """Decodes JSON.

    Raises:
        ValueError, RecursionError: the content is invalid or nested too deeply.
    """
    try:
        from _json import make_scanner  # noqa: PLC0415 -- not every Python has it

        text = content.decode("ascii")
        value, end = make_scanner(_ScannerOptions)(text, 0)  # type: ignore[arg-type]
        if end == len(text):
            return value
    except Exception:  # noqa: S110 -- the fallback reports the error
        pass
    import json  # noqa: PLC0415 -- slow to import

    return json.loads(content)
