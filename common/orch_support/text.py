"""Helpers for numbers, paths and durations in text."""

import difflib
import re
from collections.abc import Iterable, Sequence
from functools import lru_cache

_MAX_DIGITS = 20  # enough for 64 bits
_MINUTE = 60
_HOUR = 3600
_DAY = 86_400


def is_decimal(text: str) -> bool:
    """Returns whether a text consists of 1 to 20 ASCII digits, so that ``int`` can parse it.

    ``str.isdigit`` is not enough, because it also accepts superscripts and numbers that are too long for ``int``.
    """
    return len(text) <= _MAX_DIGITS and text.isascii() and text.isdigit()


def base_name(path: str) -> str:
    """Returns a path's last component, or "." if it has none or ends in "..".

    `orch cp` uses this as the name of the first entry in the path's archive.
    """
    parts = [part for part in path.split("/") if part not in ("", ".")]
    return parts[-1] if parts and parts[-1] != ".." else "."


def counted(number: int, noun: str) -> str:
    """Returns a number with its noun in the singular or plural, such as ``1 replica`` or ``2 replicas``."""
    return f"1 {noun}" if number == 1 else f"{number} {noun}s"


def first_few(names: Sequence[str], count: int, separator: str = ", ") -> str:
    """Joins the first `count` names and says how many were left out, as in ``web, db and 3 more``."""
    shown = separator.join(names[:count])
    return f"{shown} and {len(names) - count} more" if len(names) > count else shown


def format_duration(seconds: float) -> str:
    """Formats a duration in a single unit: ``5 seconds``, ``About a minute``, ``3 hours``.

    A negative duration, caused by clock skew, is treated as zero.
    """
    whole = int(seconds)
    if whole < 1:
        return "Less than a second"
    if whole < _MINUTE:
        return "1 second" if whole == 1 else f"{whole} seconds"
    minutes = whole // _MINUTE
    if minutes < 60:
        return "About a minute" if minutes == 1 else f"{minutes} minutes"
    hours = int(seconds / _HOUR + 0.5)
    if hours < 48:
        return "About an hour" if hours == 1 else f"{hours} hours"
    days = whole // _DAY
    for limit, size, name in ((14, 1, "days"), (60, 7, "weeks"), (730, 30, "months")):
        if days < limit:
            return f"{days // size} {name}"
    return f"{days // 365} years"


def parse_boolean(text: str) -> bool:
    """Parses a Boolean as Docker's flags do. Raises `ValueError` for anything else."""
    if text.lower() not in ("1", "t", "true", "0", "f", "false"):
        raise ValueError(f"expected true or false, not {text!r}")
    return text.lower() in ("1", "t", "true")


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Returns a hint such as ``did you mean "replicas"?`` with the known word closest to a misspelt one.

    Returns an empty string if no known word is similar.
    """
    candidates = list(known)
    folded = {candidate.replace("-", "_").lower(): candidate for candidate in candidates}
    folded_word = word.replace("-", "_").lower()
    if folded_word in folded:
        return f'did you mean "{folded[folded_word]}"?'
    matches = difflib.get_close_matches(word, candidates, n=1, cutoff=0.7)
    return f'did you mean "{matches[0]}"?' if matches else ""


@lru_cache(1024)  # The cache helps because all tasks of a service share its name.
def natural_key(text: str) -> tuple[tuple[int, int, str], ...]:
    """Returns a sort key that orders ``a2`` before ``a10``."""
    parts = filter(None, re.split(r"(\d+)", text))
    # Numbers and words get tuples of one shape, because Python cannot compare them directly. Numbers come first.
    return tuple((0, int(part), "") if is_decimal(part) else (1, 0, part) for part in parts)


def one_or_count(names: Sequence[str], noun: str) -> str:
    """Returns the name if there is exactly one, and otherwise a count such as "3 tasks"."""
    return names[0] if len(names) == 1 else counted(len(names), noun)
