"""Parses env files in Compose's dialect (quotes, comments, variables) and Docker's raw dialect.

``docker stack`` treats quotes and comments as part of the value. ``format: raw`` selects that behaviour.
"""

import re
from collections.abc import Callable, Mapping
from typing import Final

from orch_compose.syntax.interpolation import InterpolationError, RequiredVariableError, Variables, layered, substitute
from orch_compose.syntax.nodes import Mark
from orch_compose.syntax.report import Report

MAX_BYTES: Final = 1024 * 1024
_ASSIGNMENT = re.compile(r"[ \t]*(?:export[ \t]+)?([\w.\[\]-]+)[ \t]*(?:([=:])[ \t]*)?")
#: The start of an inline comment. It needs a space before it, so that a password or a colour can start with ``#``.
_COMMENT = re.compile(r"[ \t]#")
_ESCAPES: Final = {"n": "\n", "r": "\r", "t": "\t", "\\": "\\", '"': '"', "$": "$$"}


class EnvFileError(Exception):
    """Raised for an invalid line in an env file. ``line`` is its number, starting at 1."""

    def __init__(self, line: int, what: str, hint: str = "") -> None:
        super().__init__(what)
        self.line = line
        self.what = what
        self.hint = hint


def parse_env_file(
    text: str,
    outside: Mapping[str, str],
    earlier: Mapping[str, str] | None = None,
    *,
    on_unset: Callable[[int], None] | None = None,
) -> dict[str, str | None]:
    """Parses an env file in Compose's dialect, which supports quotes, comments and variable interpolation.

    Args:
        text: The file's contents.
        outside: Variables for interpolation, which take precedence over the file's own.
        earlier: Variables for interpolation from earlier files, which this file may override.
        on_unset: Called with the number of each line that refers to an unset variable without a default.

    Returns:
        The values by name. A name without ``=`` maps to None, meaning that the value should come from the client's
        environment.

    Raises:
        EnvFileError: A line is not a valid assignment.
    """
    text = text.removeprefix("\ufeff").replace("\r\n", "\n")
    result: dict[str, str | None] = {}
    own = dict(earlier or {})
    known = layered(outside, own)
    position = counted = 0
    line_number = 1
    while position < len(text):
        end = _line_end(text, position)
        line_number += text.count("\n", counted, position)
        counted = position
        stripped = text[position:end].strip()
        if not stripped or stripped.startswith("#"):
            position = end + 1
            continue
        match = _ASSIGNMENT.match(text, position)
        if match is None:
            raise EnvFileError(line_number, f"{stripped[:40]!r} is not a valid assignment", "write NAME=value")
        name = match.group(1)
        if match.group(2) is None:
            if text[match.end() : end].split("#")[0].strip():
                raise EnvFileError(line_number, f"{stripped[:40]!r} is not a valid assignment", "write NAME=value")
            result[name] = None
            position = end + 1
            continue
        value, position = _read_value(text, match.end(), line_number)
        is_literal = text.startswith("'", match.end())
        variables = Variables(known)
        try:
            result[name] = value if is_literal else substitute(value, variables)
        except InterpolationError as error:
            raise EnvFileError(line_number, error.what, error.hint) from error
        if variables.unset and on_unset:
            on_unset(line_number)
        own[name] = result[name] or ""
    return result


def parse_either_dialect(
    text: str, outside: Mapping[str, str], file: str, report: Report, earlier: Mapping[str, str]
) -> dict[str, str | None]:
    """Parses an env file in Compose's dialect or, if that fails, in the raw dialect of ``docker stack deploy``.

    The fallback causes a warning that names `file`. See `parse_env_file` for the other arguments and the result.

    Raises:
        EnvFileError: The file is valid in neither dialect, or a required variable is not set.
    """
    try:
        return parse_env_file(text, outside, earlier)
    except EnvFileError as error:
        if isinstance(error.__cause__, RequiredVariableError):
            raise
        try:
            values = parse_raw_env_file(text, outside)
        except EnvFileError:
            raise error from None
        why = "the whole file is read as docker stack deploy reads it, with quotes and $ as part of the values"
        report.warn(Mark(file, error.line), "", "this line is not valid in Compose's env file format", why, error.hint)
        return values


def _line_end(text: str, position: int) -> int:
    end = text.find("\n", position)
    return len(text) if end < 0 else end


def _read_value(text: str, position: int, line_number: int) -> tuple[str, int]:
    """Reads the quoted or unquoted value that starts at `position` in an env file.

    Returns the value, without quotes or a trailing comment, and the offset of the line after it.
    """
    quote = text[position : position + 1]
    if quote in ("'", '"'):
        characters: list[str] = []
        index = position + 1
        while index < len(text) and text[index] != quote:
            if text[index] == "\\" and quote == '"' and index + 1 < len(text):
                characters.append(_ESCAPES.get(text[index + 1], "\\" + text[index + 1]))
                index += 2
                continue
            if text.startswith("\\'", index):
                index += 1
            characters.append(text[index])
            index += 1
        if index >= len(text):
            raise EnvFileError(line_number, "the closing quote is missing", f"end the value with {quote}")
        end = _line_end(text, index)
        rest = text[index + 1 : end].strip()
        if rest and not rest.startswith("#"):
            raise EnvFileError(
                line_number, f"unexpected {rest[:40]!r} after the closing quote", "remove it, or quote the whole value"
            )
        return "".join(characters), end + 1
    end = _line_end(text, position)
    # Start one character early, because the space before # may be the one after the equals sign.
    comment = _COMMENT.search(text, position - 1, end)
    return text[position : comment.start() if comment else end].strip(), end + 1


def parse_raw_env_file(text: str, outside: Mapping[str, str]) -> dict[str, str | None]:
    """Parses an env file in Docker's raw dialect, in which everything after ``=`` is the value, including quotes.

    An empty value is replaced by the variable of that name in `outside`, and a name without ``=`` maps to None.

    Raises:
        EnvFileError: A line has no name, or a name with spaces.
    """
    result: dict[str, str | None] = {}
    for number, line in enumerate(text.removeprefix("\ufeff").splitlines(), start=1):
        stripped = line.lstrip()
        if not stripped or stripped.startswith("#"):
            continue
        name, equals, value = stripped.partition("=")
        has_spaces = name != name.strip() or " " in name
        if not name or has_spaces:
            raise EnvFileError(
                number,
                f"{stripped[:40]!r} is not a valid assignment",
                "write NAME=value without spaces around the name",
            )
        result[name] = (value or outside.get(name, "")) if equals else None
    return result
