"""Parses and evaluates Docker-style filters, for the Docker API and the command line's ``--filter`` option."""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from functools import cached_property
from typing import Final

from orch_model.prune_filters import has_label
from orch_proto.node_pb2 import PruneFilter
from orch_support.clock import now_unix_ms
from orch_support.errors import ExplainedError
from orch_support.units import parse_time_ms

_MAX_PATTERN_LENGTH: Final = 256
#: The maximum estimated matching cost (see `_cost`) of all name filters in one request.
_MAX_PATTERN_COST: Final = 512
_REPETITION_COST: Final = 32
_REPEATED_GROUP: Final = re.compile(r"\)[*+{]")
#: Matches the regex extensions that are refused, such as lookaheads: every ``(?`` except ``(?i)`` and ``(?:``.
_SPECIAL_GROUP: Final = re.compile(r"\(\?(?!i\)|:)")

#: The filter keys that a list request accepts, each with its valid values. An empty sequence allows any value.
type FilterKeys = Mapping[str, Sequence[str]]


class InvalidFilterError(ExplainedError):
    """Raised when a filter is malformed, or has an unknown key or value."""


def filter_keys(*keys: str, **choices: Sequence[str]) -> dict[str, Sequence[str]]:
    """Builds the table of filter keys that a list request accepts.

    Each of `keys` accepts any value. Each keyword argument declares a key that accepts only the listed values.
    """
    return {**dict.fromkeys(keys, ()), **choices}


def _unix_ms(text: str) -> int:
    try:
        return parse_time_ms(text, now_unix_ms())
    except ValueError, OverflowError:
        raise InvalidFilterError(f"invalid time {text!r}", "", "use a timestamp, or a duration such as 24h") from None


def name_pattern(text: str) -> re.Pattern[str]:
    """Compiles the regular expression of a ``name`` filter, refusing patterns that could be slow to match.

    Python's regex engine backtracks, so a complex pattern could block the gateway (ReDoS).

    Raises:
        InvalidFilterError: the pattern is malformed or too complex.
    """
    pattern = text.removeprefix(".*").removesuffix(".*")
    repeats, choices = sum(map(pattern.count, "*+{")), sum(map(pattern.count, "?("))
    exceeds_limits = len(pattern) > _MAX_PATTERN_LENGTH or repeats > 1 or choices > 2
    if exceeds_limits or _REPEATED_GROUP.search(pattern) or _SPECIAL_GROUP.search(pattern):
        advice = "use at most one repetition, and do not repeat a group"
        raise InvalidFilterError("invalid filter 'name'", "the regular expression is too complex", advice)
    try:
        return re.compile(pattern)
    except (re.error, OverflowError) as error:
        raise InvalidFilterError("invalid filter 'name'", str(error)) from error


def _cost(pattern: str) -> int:
    """Estimates the cost of a name filter's regex, as the number of match attempts at each position of a name.

    The estimate is the number of alternatives, squared if there are several groups, and multiplied by
    `_REPETITION_COST` if the pattern has a repetition.
    """
    alternatives = pattern.count("|") + 1
    if pattern.count("(") > 1:
        alternatives *= alternatives
    return alternatives * (_REPETITION_COST if any(mark in pattern for mark in "*+{") else 1)


class Filters:
    """The filters of one list or prune request, such as ``label=a`` and ``name=web``, with methods to evaluate them.

    An object passes if, for every key, it matches at least one of that key's values. Labels are the exception, as in
    Docker: an object must have all the labels that are given.

    Raises:
        InvalidFilterError: a key or a value is not allowed by `known`.
    """

    def __init__(self, values: Mapping[str, Sequence[str]], known: FilterKeys) -> None:
        for key, given in values.items():
            if key not in known:
                advice = f"use one of {', '.join(sorted(known))}"
                raise InvalidFilterError(f"invalid filter '{key}'", "", advice)
            if known[key] and not set(given) <= set(known[key]):
                raise InvalidFilterError(
                    f"invalid filter '{key}'", "", f"use one of the values {', '.join(known[key])}"
                )
        self._values = {key: list(given) for key, given in values.items()}

    @classmethod
    def from_json(cls, text: str, known: FilterKeys) -> Filters:
        """Parses the Docker API's ``filters`` parameter: ``{"key": ["value"]}`` or ``{"key": {"value": true}}``.

        Raises:
            InvalidFilterError: the JSON is malformed, or has a key or a value that `known` does not allow.
        """
        try:
            document = json.loads(text or "{}") or {}
        except (ValueError, RecursionError) as error:
            raise InvalidFilterError("invalid filter", "it is not valid JSON") from error
        if not isinstance(document, dict):
            raise InvalidFilterError("invalid filter", "it is not a JSON object")
        for key, values in document.items():
            if not isinstance(values, list | dict) or not all(isinstance(value, str) for value in values):
                raise InvalidFilterError(f"invalid filter '{key}'", "its value is not a list of strings")
        return cls(document, known)

    def __bool__(self) -> bool:
        return any(self._values.values())

    def pop(self, key: str) -> list[str]:
        """Removes the filter `key`, and returns its values, or an empty list if it was not given."""
        return self._values.pop(key, [])

    def values(self, key: str) -> list[str]:
        """Returns the values given for the filter `key`, or an empty list if it was not given."""
        return self._values.get(key, [])

    def matches(self, key: str, accepts: Callable[[str], bool]) -> bool:
        """Returns whether `accepts` is true for any value of the filter `key`. A filter that was not given passes."""
        values = self.values(key)
        return not values or any(map(accepts, values))

    def equals(self, key: str, actual: str) -> bool:
        """Returns whether any value of the filter `key` equals `actual`. A filter that was not given passes."""
        return self.matches(key, lambda value: value == actual)

    def matches_name(self, *spellings: str) -> bool:
        """Returns whether any regex of the ``name`` filter matches any of an object's names, given as `spellings`.

        The result is True if the filter was not given.

        Raises:
            InvalidFilterError: a pattern is malformed or too complex. See `name_pattern`.
        """
        patterns = self._name_patterns
        return not patterns or any(pattern.search(name) for pattern in patterns for name in spellings)

    @cached_property
    def _name_patterns(self) -> list[re.Pattern[str]]:
        if sum(map(_cost, self.values("name"))) > _MAX_PATTERN_COST:
            raise InvalidFilterError("invalid filter 'name'", "it has too many alternatives", "use simpler patterns")
        return [name_pattern(value) for value in self.values("name")]

    def flag(self, key: str) -> bool | None:
        """Returns the value of a Boolean filter such as ``dangling``, or None if the filter was not given.

        Raises:
            InvalidFilterError: the values are not Booleans, or contradict each other.
        """
        values = {value.lower() for value in self.values(key)}
        if not values:
            return None
        if values <= {"true", "1"}:
            return True
        if values <= {"false", "0"}:
            return False
        raise InvalidFilterError(f"invalid filter '{key}'", "", "use true or false")

    def prune_filter(self) -> PruneFilter:
        """Converts the filters ``label``, ``label!`` and ``until`` to the `PruneFilter` message of orch's API.

        Raises:
            InvalidFilterError: a time in ``until`` is malformed.
        """
        until_ms = min(map(_unix_ms, self.values("until")), default=None)
        return PruneFilter(labels=self.values("label"), excluded_labels=self.values("label!"), until_unix_ms=until_ms)

    def has_labels(self, labels: Mapping[str, str], key: str = "label") -> bool:
        """Returns whether an object's `labels` meet every ``NAME`` or ``NAME=VALUE`` of the filter `key`."""
        return all(has_label(labels, condition) for condition in self.values(key))
