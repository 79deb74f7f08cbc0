"""Lightweight replacements for frozen dataclasses and the `json` module.

The OCI command runs for every container, and importing `dataclasses` and `json` would double Python's start-up time.
"""

from __future__ import annotations

import _json

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any, TypeVar, dataclass_transform

    _T = TypeVar("_T")

    @dataclass_transform(frozen_default=True)
    def value(cls: type[_T]) -> type[_T]:
        """Turns a class with annotated fields into an immutable value type, like `dataclass(frozen=True)`."""

else:

    def value(cls):
        """Turns a class with annotated fields into an immutable value type, like `dataclass(frozen=True)`."""
        names = tuple(cls.__annotations__)
        defaults = {name: vars(cls)[name] for name in names if name in vars(cls)}

        def initialise(self, *args, **named):
            fields = {**defaults, **dict(zip(names, args, strict=False)), **named}
            if len(args) > len(names) or fields.keys() != set(names) or named.keys() & set(names[: len(args)]):
                raise TypeError(f"{cls.__name__} has the fields {', '.join(names)}, not {', '.join(fields)}")
            vars(self).update({name: fields[name] for name in names})

        def refuse(self, name, _value):
            raise AttributeError(f"{type(self).__name__}.{name} is read-only")

        cls.__init__ = initialise
        cls.__setattr__ = refuse
        cls.__eq__ = lambda self, other: type(self) is type(other) and vars(self) == vars(other)
        cls.__hash__ = lambda self: hash(tuple(vars(self).values()))
        cls.__repr__ = lambda self: f"{cls.__name__}({', '.join(f'{k}={v!r}' for k, v in vars(self).items())})"
        return cls


def replace(source: _T, **changes: Any) -> _T:
    """Returns a copy of a value with some fields changed."""
    return type(source)(**{**vars(source), **changes})


class _Settings:
    """The attributes that the C scanner reads from a `json.JSONDecoder`."""

    strict = True
    object_hook = object_pairs_hook = array_hook = None
    parse_float, parse_int, parse_constant = float, int, float
    memo: dict[str, str] = {}  # noqa: RUF012 -- owned by the scanner


_SPACE = " \t\n\r"


def read_json(text: str) -> Any:
    """Parses a JSON document.

    Raises:
        ValueError: The text is not valid JSON.
        RecursionError: The document is nested too deeply.
    """
    source = text.strip(_SPACE)
    try:
        found, end = _json.make_scanner(_Settings())(source, 0)  # type: ignore[arg-type]  # it reads these attributes only
    except Exception:  # invalid JSON, or a newer Python whose private scanner has changed
        end = -1
    if end != len(source):
        import json  # noqa: PLC0415 -- slow to import

        return json.loads(text)
    return found


def write_json(document: object, indent: str = "") -> str:
    """Serialises plain data with string keys as JSON, pretty-printed if `indent` is given."""
    if isinstance(document, str):
        return _json.encode_basestring_ascii(document)
    if document is None or isinstance(document, bool):
        return {None: "null", True: "true", False: "false"}[document]
    if isinstance(document, (int, float)):
        return repr(document)
    if isinstance(document, dict):
        pairs = ((f"{_json.encode_basestring_ascii(key)}: ", entry) for key, entry in document.items())
        opening, closing = "{", "}"
    elif isinstance(document, (list, tuple)):
        pairs = (("", entry) for entry in document)
        opening, closing = "[", "]"
    else:
        raise TypeError(f"{type(document).__name__} is not JSON-serialisable")
    if not document:
        return opening + closing
    if not indent:
        return opening + ", ".join(key + write_json(entry) for key, entry in pairs) + closing
    lines = (indent + (key + write_json(entry, indent)).replace("\n", f"\n{indent}") for key, entry in pairs)
    return f"{opening}\n" + ",\n".join(lines) + f"\n{closing}"
