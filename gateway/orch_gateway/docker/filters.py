"""The ``filters`` query parameter."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping

from orch_rpc.errors import InvalidArgument


class Filters:
    """Filters in either of Docker's forms: ``{"key": ["value"]}`` or ``{"key": {"value": true}}``.

    Raises:
        InvalidArgument: The text is malformed, or has a key that is not in `known`.
    """

    def __init__(self, text: str, known: Collection[str]) -> None:
        try:
            document = json.loads(text or "{}") or {}
        except (ValueError, RecursionError) as error:
            raise InvalidArgument("invalid filter", "it is not valid JSON") from error
        if not isinstance(document, dict):
            raise InvalidArgument("invalid filter", "it is not a JSON object")
        self._values: dict[str, list[str]] = {}
        for key, values in document.items():
            if key not in known:
                raise InvalidArgument(f"invalid filter '{key}'", "", f"use one of {', '.join(sorted(known))}")
            if not isinstance(values, list | dict) or not all(isinstance(value, str) for value in values):
                raise InvalidArgument(f"invalid filter '{key}'", "its value is not a list of strings")
            self._values[key] = list(values)

    def values(self, key: str) -> list[str]:
        """Returns the values of a key, which may be none."""
        return self._values.get(key, [])

    def matches(self, key: str, accepts: Callable[[str], bool]) -> bool:
        """Returns whether the key is unused or one of its values is accepted."""
        values = self.values(key)
        return not values or any(map(accepts, values))

    def equals(self, key: str, actual: str) -> bool:
        """Returns whether the key is unused or has the value `actual`."""
        return self.matches(key, lambda value: value == actual)

    def has_labels(self, labels: Mapping[str, str], key: str = "label") -> bool:
        """Returns whether the labels satisfy every ``NAME`` and ``NAME=VALUE`` of the key."""
        conditions = (value.partition("=") for value in self.values(key))
        return all(name in labels and (not equals or labels[name] == value) for name, equals, value in conditions)
