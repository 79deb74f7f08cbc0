"""The functions of ``--format`` templates: Go's built-in ones, and those that Docker adds."""

import json
import operator
import re
from itertools import pairwise
from typing import Any, Final

from orch_model.templates.evaluation import LOGIC, Functions, go_text

_VERB: Final = re.compile(r"%([-+# 0]*\d*(?:\.\d+)?)(.)")


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _index(value: Any, *keys: Any) -> Any:
    """Implements the template function ``index``, which looks up keys in nested lists and maps.

    As in Go's maps of strings, a missing key gives an empty string.
    """
    for key in keys:
        value = (value or {}).get(key, "") if isinstance(key, str) else (value or [])[key]
    return value


def _printf(layout: str, *values: Any) -> str:
    remaining = list(values)

    def replace(match: re.Match[str]) -> str:
        if match[2] == "%":
            return "%"
        if not remaining:
            raise ValueError(f"printf has no value for {match[0]}")
        return _formatted(remaining.pop(0), match[1], match[2])

    return _VERB.sub(replace, layout)


def _formatted(value: Any, flags: str, verb: str) -> str:
    if isinstance(value, list):
        return go_text([_formatted(item, flags, verb) for item in value])
    if verb in "svtq":
        return f"%{flags}s" % (_json(value) if verb == "q" else go_text(value))
    return f"%{flags}{verb}" % (value or 0,)


def _print(*values: object) -> str:
    """Joins values like Go's ``fmt.Sprint``, with a space where neither neighbour is a string."""
    text = ""
    for previous, value in pairwise(("", *values)):
        if not isinstance(previous, str) and not isinstance(value, str):
            text += " "
        text += go_text(value)
    return text


FUNCTIONS: Final[Functions] = {
    **LOGIC,
    **{name: getattr(operator, name) for name in ("lt", "le", "gt", "ge")},
    "index": _index,
    "join": lambda values, separator: separator.join(map(go_text, values or [])),
    "json": _json,
    "len": lambda value: len(value or ""),
    "lower": str.lower,
    "pad": lambda text, left, right: text and " " * left + text + " " * right,
    "print": _print,
    "printf": _printf,
    "println": lambda *values: " ".join(map(go_text, values)) + "\n",
    "slice": lambda value, start=0, end=None: value[start:end],
    "split": lambda text, separator: text.split(separator) if separator else list(text),
    "title": lambda text: re.sub(r"\b\w", lambda match: match[0].upper(), text),
    "truncate": lambda text, length: text[:length],
    "upper": str.upper,
}
#: The functions for rendering a table's header row. Those that would transform a value leave the header unchanged.
HEADER_FUNCTIONS: Final[Functions] = {
    **FUNCTIONS,
    **dict.fromkeys(
        ("index", "join", "json", "len", "lower", "slice", "split", "title", "truncate"), lambda text, *_: text
    ),
}
